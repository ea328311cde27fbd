// Prisma's schema engine in its WebAssembly build. The commands `prisma migrate ...` run the same
// engine as a native program, which is not on npm and cannot connect to a libSQL server.
import { readFileSync } from "node:fs";
import { PrismaLibSql } from "@prisma/adapter-libsql";
import { bindMigrationAwareSqlAdapterFactory } from "@prisma/driver-adapter-utils";
import * as bindings from "@prisma/schema-engine-wasm/schema_engine_bg";
import { connection } from "./commands.ts";

const code = readFileSync("node_modules/@prisma/schema-engine-wasm/schema_engine_bg.wasm");
const { instance } = await WebAssembly.instantiate(code, { "./schema_engine_bg.js": bindings });
bindings.__wbg_set_wasm(instance.exports);
(instance.exports.__wbindgen_start as () => void)();

const filters = { externalTables: [], externalEnums: [] };
const target = (content?: string) =>
  content ? { tag: "schemaDatamodel", files: [{ path: "schema.prisma", content }] } : { tag: "empty" };

function engineFor(schema: string) {
  const adapter = bindMigrationAwareSqlAdapterFactory(new PrismaLibSql(connection));
  return bindings.SchemaEngine.new({ datamodels: [["schema.prisma", schema]] }, () => {}, adapter);
}

/** Return the SQL that leads from one schema to another, like `prisma migrate diff --script`. */
export async function diff(from: string | undefined, to: string): Promise<string> {
  const engine = await engineFor(to);
  return (await engine.diff({ from: target(from), to: target(to), script: true, exitCode: null, filters })).stdout;
}

/** Apply the migrations that the database does not have yet, like `prisma migrate deploy`. */
export async function deploy(schema: string, scripts: string[]) {
  const migrationDirectories = scripts.map((value, index) => ({
    path: `${index + 1}_step`,
    migrationFile: { path: "migration.sql", content: { tag: "ok", value } },
  }));
  const lockfile = { path: "migration_lock.toml", content: 'provider = "sqlite"' };
  const migrationsList = { baseDir: ".", lockfile, shadowDbInitScript: "", migrationDirectories };
  await (await engineFor(schema)).applyMigrations({ migrationsList, filters });
}
