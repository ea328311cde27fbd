// Prints the migration from one schema file to another, as `prisma migrate dev` writes it.
import { readFileSync } from "node:fs";
import { diff } from "./schema-engine.ts";

const [from, to] = process.argv.slice(2).map((path) => readFileSync(path, "utf8"));
console.log(await diff(from || undefined, to));
