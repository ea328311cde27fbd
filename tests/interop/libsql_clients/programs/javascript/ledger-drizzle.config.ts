export default {
  dialect: "turso",
  schema: "./ledger-schema.ts",
  out: "./ledger-migrations",
  dbCredentials: { url: process.env.DATABASE_URL, authToken: process.env.DATABASE_TOKEN },
};
