// The command loop that the three JavaScript programs share; see ../README.md.
import { createInterface } from "node:readline";

export const connection = { url: process.env.DATABASE_URL!, authToken: process.env.DATABASE_TOKEN };

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/** Report that the transaction is open, and return whether it must commit. */
export async function pause(): Promise<boolean> {
  console.log("open");
  return (await lines.next()).value === "commit";
}

function describe(error: any): string {
  const text = `${error.code ?? ""} ${error.message}`.replaceAll("\n", " ");
  return error.cause ? `${text}: ${describe(error.cause)}` : text;
}

export async function serve(commands: Record<string, (...words: string[]) => Promise<unknown>>) {
  for (let line = await lines.next(); !line.done; line = await lines.next()) {
    const [name, ...words] = line.value.split(" ");
    try {
      console.log(`ok ${(await commands[name](...words)) ?? ""}`);
    } catch (error) {
      console.log(`error ${describe(error)}`);
    }
  }
}
