// Rebuilds a parent table twice, and waits for the end of its input in between.
const { text } = require("node:stream/consumers");
const knex = require("knex");
const SqliteClient = require("knex/lib/dialects/sqlite3");

class LibsqlClient extends SqliteClient {
  _driver() {
    return require("@libsql/sqlite3");
  }
}

async function create(db) {
  await db.schema.createTable("author", (table) => {
    table.increments();
    table.string("phone");
    table.string("fax");
  });
  await db.schema.createTable("book", (table) => table.integer("author").references("author.id").onDelete("CASCADE"));
  await db("author").insert({ id: 1 });
  await db("book").insert([{ author: 1 }, { author: 1 }]);
}

const dropColumn = (name) => (db) => db.schema.alterTable("author", (table) => table.dropColumn(name));
const migrations = {
  "1_create": { up: create },
  "2_fax": { up: dropColumn("fax"), config: { transaction: false } },
  "3_phone": { up: dropColumn("phone") },
};
const migrationSource = {
  getMigrations: async () => Object.keys(migrations),
  getMigrationName: (name) => name,
  getMigration: async (name) => ({ down: async () => {}, ...migrations[name] }),
};

async function main() {
  const connection = { filename: process.argv[2] };
  const db = knex({ client: LibsqlClient, connection, useNullAsDefault: true, migrations: { migrationSource } });
  await db.migrate.up();
  await db.migrate.up();
  console.log("rebuilt once");
  await text(process.stdin);
  await db.migrate.latest();
  const authors = await db("author");
  const books = (await db("book")).length;
  await db("author").delete();
  console.log(JSON.stringify({ authors, books, booksAfterDeletion: (await db("book")).length }));
  await db.destroy();
}

main();
