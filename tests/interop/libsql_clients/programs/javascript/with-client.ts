import { createClient, type Transaction } from "@libsql/client";
import { connection, pause, serve } from "./commands.ts";

const client = createClient(connection);
const ACCOUNT = "id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, balance INTEGER NOT NULL DEFAULT 0";
const MIGRATIONS: Record<string, string[]> = {
  1: [
    `CREATE TABLE account (${ACCOUNT})`,
    `CREATE TABLE entry (id INTEGER PRIMARY KEY, account_id INTEGER NOT NULL REFERENCES account ON DELETE CASCADE,
      number INTEGER NOT NULL, part TEXT NOT NULL)`,
  ],
  2: [
    `CREATE TABLE new_account (${ACCOUNT}, note TEXT NOT NULL DEFAULT '')`,
    "INSERT INTO new_account (id, name, balance) SELECT * FROM account",
    "DROP TABLE account",
    "ALTER TABLE new_account RENAME TO account",
  ],
};

const insertAccount = (name: string) => ({ sql: "INSERT INTO account (name) VALUES (:name)", args: { name } });
const insertEntry = (account: number, number: string, part: string) => ({
  sql: "INSERT INTO entry (account_id, number, part) VALUES (?, ?, ?)",
  args: [account, Number(number), part],
});

async function nested(tx: Transaction, work: () => Promise<unknown>) {
  await tx.execute("SAVEPOINT inner_work");
  try {
    await work();
  } catch (error) {
    await tx.execute("ROLLBACK TO inner_work");
    throw error;
  }
  await tx.execute("RELEASE inner_work");
}

await serve({
  migrate: async (version) => void (await client.migrate(MIGRATIONS[version])),
  account: async (name) => (await client.execute(insertAccount(name))).lastInsertRowid,
  entry: async (account, number) => void (await client.batch([insertEntry(Number(account), number, "single")], "write")),
  balance: async () => (await client.execute("SELECT balance FROM account WHERE id = 1")).rows[0].balance,
  async transaction(number) {
    const tx = await client.transaction("write");
    try {
      await tx.execute(insertEntry(1, number, "first"));
      const commits = await pause();
      await nested(tx, () => tx.batch([insertEntry(1, number, "undone"), insertAccount("ann")])).catch(() => {});
      await nested(tx, () => tx.execute(insertEntry(1, number, "nested")));
      await tx.execute("UPDATE account SET balance = balance + 1 WHERE id = 1");
      if (!commits) {
        await tx.rollback();
        throw new Error("rolled back");
      }
      await tx.commit();
    } finally {
      tx.close();
    }
  },
});
