import { sql } from "drizzle-orm";
import { check, integer, sqliteTable, text } from "drizzle-orm/sqlite-core";

// Step 2 adds a column. Step 3 adds a constraint, for which drizzle-kit rebuilds the table.
const step = Number(process.env.SCHEMA_STEP ?? 1);

export const account = sqliteTable("account", {
  id: integer().primaryKey(),
  name: text().notNull().unique(),
  balance: integer().notNull().default(0),
  ...(step >= 2 ? { note: text().notNull().default("") } : {}),
}, () => (step >= 3 ? [check("covered", sql`balance >= 0`)] : []));

export const entry = sqliteTable("entry", {
  id: integer().primaryKey(),
  accountId: integer("account_id").notNull().references(() => account.id, { onDelete: "cascade" }),
  number: integer().notNull(),
  part: text().notNull(),
});
