// rqlite's client for JavaScript, rqlite-js, writes and reads as tests/server/api/sql_http expects.
'use strict';

const { DataApiClient } = require('rqlite-js');

async function main() {
  const client = new DataApiClient(process.argv[2].split(',').map((one) => `http://${one}`));
  const done = async (results) => {
    const found = await results;
    if (found.hasError()) throw found.getFirstError();
    return found;
  };
  await done(client.execute(
    'CREATE TABLE js (id INTEGER PRIMARY KEY, name TEXT UNIQUE, stock INTEGER, at DATETIME)'));
  const insert = 'INSERT INTO js (name, stock) VALUES (?, ?)';
  const written = await done(client.execute([[insert, 'lamp', 3], [insert, 'Stühle', 4]]));
  const ids = [0, 1].map((at) => written.get(at).getLastInsertId());
  const refused = await client.execute([[insert, 'lamp', 3]]);
  const found = await done(client.query('SELECT id, name, stock FROM js ORDER BY id'));
  const rows = found.toArray().map((one) => Object.values(one));
  console.log(JSON.stringify({ ids, rows, refused: refused.getFirstError().message }));
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
