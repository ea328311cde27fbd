import assert from "node:assert";
import { execFileSync } from "node:child_process";
import { eq, sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";
import { connection, pause, serve } from "./commands.ts";
import { account, entry } from "./ledger-schema.ts";

const db = drizzle({ connection });
const part = (number: string, part: string, accountId = 1) => ({ accountId, number: Number(number), part });

function kit(command: string, step: number): string {
  const env = { ...process.env, SCHEMA_STEP: String(step) };
  const words = [command, "--config=ledger-drizzle.config.ts"];
  return execFileSync("node_modules/.bin/drizzle-kit", words, { env, encoding: "utf8" });
}

await serve({
  async migrate(version) {
    const steps = version === "1" ? [1] : [2, 3];
    for (const step of steps) kit("generate", step);
    kit("migrate", steps.at(-1)!);
    // `push` reads the schema back from the server, and must find it complete.
    if (version === "1") assert.match(kit("push", 1), /No changes detected/);
  },
  account: async (name) => (await db.insert(account).values({ name }).returning())[0].id,
  entry: async (id, number) => void (await db.insert(entry).values(part(number, "single", Number(id)))),
  balance: async () => (await db.select().from(account).where(eq(account.id, 1)))[0].balance,
  transaction: (number) =>
    db.transaction(async (tx) => {
      await tx.insert(entry).values(part(number, "first"));
      const commits = await pause();
      await tx
        .transaction(async (inner) => {
          await inner.insert(entry).values(part(number, "undone"));
          await inner.insert(account).values({ name: "ann" });
        })
        .catch(() => {});
      await tx.transaction((inner) => inner.insert(entry).values(part(number, "nested")));
      await tx.update(account).set({ balance: sql`${account.balance} + 1` }).where(eq(account.id, 1));
      if (!commits) throw new Error("rolled back");
    }),
});
