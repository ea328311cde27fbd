// Runs the site's own search worker: `node search.js SITE TERM...` prints, as JSON, the pages that
// each term finds, best first.
const fs = require("fs"), path = require("path"), vm = require("vm");

const [site, ...terms] = process.argv.slice(2);
const workers = path.join(site, "assets/javascripts/workers");
const script = fs.readdirSync(workers).find(name => /^search\..*\.min\.js$/.test(name));
const SETUP = 0, QUERY = 2;  // the worker's message types

let listener, respond;
Object.assign(globalThis, {
  self: globalThis,
  addEventListener: (_, callback) => { listener = callback; },
  postMessage: message => respond(message.data),
});
vm.runInThisContext(fs.readFileSync(path.join(workers, script), "utf8"));
const call = (type, data) => new Promise(resolve => { respond = resolve; listener({data: {type, data}}); });

(async () => {
  const index = JSON.parse(fs.readFileSync(path.join(site, "search/search_index.json"), "utf8"));
  await call(SETUP, {...index, options: {suggest: false}});
  const pages = {};
  for (const term of terms) {
    const {items} = await call(QUERY, term);
    pages[term] = items.map(sections => sections[0].location.split("#")[0]);
  }
  console.log(JSON.stringify(pages));
})();
