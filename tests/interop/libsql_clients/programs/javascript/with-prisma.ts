import { readFileSync } from "node:fs";
import { PrismaLibSql } from "@prisma/adapter-libsql";
import { connection, pause, serve } from "./commands.ts";
import { PrismaClient } from "./ledger-client/client.ts";
import { deploy, diff } from "./schema-engine.ts";

const prisma = new PrismaClient({ adapter: new PrismaLibSql(connection) });
const first = readFileSync("ledger.prisma", "utf8");
const schemas = [first, first.replace("entries entry[]", 'entries entry[]\n note String @default("")')];
const part = (number: string, part: string, account_id = 1) => ({ data: { account_id, number: Number(number), part } });

await serve({
  async migrate(version) {
    const scripts = [];
    for (let index = 0; index < Number(version); index++) scripts.push(await diff(schemas[index - 1], schemas[index]));
    await deploy(schemas[scripts.length - 1], scripts);
  },
  account: async (name) => (await prisma.account.create({ data: { name } })).id,
  entry: async (id, number) => void (await prisma.entry.create(part(number, "single", Number(id)))),
  balance: async () => (await prisma.account.findUniqueOrThrow({ where: { id: 1 } })).balance,
  transaction: (number) =>
    prisma.$transaction(
      async (tx) => {
        await tx.entry.create(part(number, "first"));
        const commits = await pause();
        await tx
          .$transaction(async (inner) => {
            await inner.entry.create(part(number, "undone"));
            await inner.account.create({ data: { name: "ann" } });
          })
          .catch(() => {});
        await tx.$transaction((inner) => inner.entry.create(part(number, "nested")));
        await tx.account.update({ where: { id: 1 }, data: { balance: { increment: 1 } } });
        if (!commits) throw new Error("rolled back");
      },
      { timeout: 60_000 },
    ),
});
