// The npm package etcd3 under TLS, over every endpoint, with the scenarios of third_party.py.
'use strict';

const fs = require('fs');
const { Etcd3 } = require('etcd3');

const [endpoints, authority, certificate, key, scenarioNames, ...login] = process.argv.slice(2);
const option = (name) => (login.includes(name) ? login[login.indexOf(name) + 1] : '');
const user = option('--user');
const password = option('--password');
// grpc-js passes the host as the TLS server name, and Node.js refuses an IP address there.
const hosts = endpoints.split(',').map((endpoint) => `https://${endpoint.replace('127.0.0.1', 'localhost')}`);
const credentials = {
  rootCertificate: fs.readFileSync(authority),
  privateKey: fs.readFileSync(key),
  certChain: fs.readFileSync(certificate),
};

const connect = (auth) => new Etcd3({ hosts, credentials, ...(auth ? { auth } : {}) });

async function refusal(promise) {
  try {
    await promise;
    return 'OK';
  } catch (error) {
    const words = ['user name is empty', 'authentication failed', 'permission denied'];
    return words.find((one) => error.message.includes(one)) || error.message;
  }
}

async function kv(client) {
  await client.put('npm/a').value('one');
  await client.put('npm/b').value(Buffer.from([0, 255]));
  const found = await client.get('npm/a').exec();
  return {
    value: await client.get('npm/a').string(),
    bytes: (await client.get('npm/b').buffer()).toString('hex'),
    version: Number(found.kvs[0].version),
    keys: await client.getAll().prefix('npm/').keys(),
    deleted: Number((await client.delete().key('npm/a')).deleted) === 1,
    missing: (await client.get('npm/a').exec()).kvs,
  };
}

async function txn(client) {
  await client.delete().key('npm/t');
  const create = async (value) =>
    (await client.if('npm/t', 'Create', '==', 0).then(client.put('npm/t').value(value)).commit())
      .succeeded;
  const replace = async (old, value) =>
    (await client.if('npm/t', 'Value', '==', old).then(client.put('npm/t').value(value)).commit())
      .succeeded;
  return {
    created: await create('one'),
    again: await create('two'),
    moved: await replace('one', 'three'),
    late: await replace('one', 'four'),
    value: await client.get('npm/t').string(),
  };
}

async function watch(client) {
  const revision = Number((await client.get('npm/w').exec()).header.revision);
  await client.put('npm/w').value('one');
  await client.put('npm/w').value('two');
  await client.delete().key('npm/w');
  const watcher = await client.watch().key('npm/w').startRevision(revision + 1).create();
  const events = [];
  await new Promise((resolve, reject) => {
    watcher.on('put', (one) => events.push(`PUT ${one.value}`));
    watcher.on('delete', () => { events.push('DELETE'); resolve(); });
    watcher.on('error', reject);
  });
  await watcher.cancel();
  return { events };
}

async function lease(client) {
  const granted = client.lease(60, { autoKeepAlive: false });
  const id = await granted.grant();
  await granted.put('npm/l').value('here');
  const info = await client.leaseClient.leaseTimeToLive({ ID: id, keys: true });
  await granted.keepaliveOnce();
  const before = (await client.get('npm/l').exec()).kvs.length;
  await granted.revoke();
  return {
    keys: info.keys.map(String),
    refreshed: Number(info.grantedTTL),
    left: Number(info.TTL) > 50 && Number(info.TTL) <= 60,
    before,
    after: (await client.get('npm/l').exec()).kvs.length,
  };
}

async function lock(client) {
  const other = connect();
  const first = client.lock('npm-lock').ttl(60);
  const acquire = () => other.lock('npm-lock').ttl(60).acquire().then((held) => held, () => null);
  await first.acquire();
  const meanwhile = await acquire();
  await first.release();
  const later = await acquire();
  if (later) await later.release();
  other.close();
  return { first: true, meanwhile: meanwhile !== null, released: true, later: later !== null };
}

async function election(client) {
  const other = connect();
  const first = client.election('npm-office', 60).campaign('one');
  await first.wait();
  const observer = await other.election('npm-office', 60).observe();
  const before = observer.leader();
  const changed = new Promise((resolve) => observer.on('change', (value) => {
    if (value === 'two') resolve(value);
  }));
  const second = other.election('npm-office', 60).campaign('two');
  const elected = second.wait();
  await first.resign();
  await elected;
  const after = await changed;
  await observer.cancel();
  await second.resign();
  other.close();
  return { before, after };
}

async function auth(client) {
  const anonymous = await refusal(client.get('mine/a').string());
  const other = connect({ username: user, password: 'wrong' });
  const wrong = await refusal(other.get('mine/a').string());
  other.close();
  const known = connect({ username: user, password });
  await known.put('mine/a').value('allowed');
  const seen = {
    anonymous: anonymous === 'OK',
    wrong,
    value: await known.get('mine/a').string(),
    outside: await refusal(known.put('other').value('x').exec()),
  };
  known.close();
  return seen;
}

async function main() {
  const scenarios = { kv, txn, watch, lease, lock, election, auth };
  const client = connect();
  for (const scenario of scenarioNames.split(',')) {
    let seen;
    try {
      seen = await scenarios[scenario](client);
    } catch (error) {
      console.error(error);
      seen = { error: String(error) };
    }
    console.log(JSON.stringify({ scenario, ...seen }));
  }
  client.close();
}

// The library's lease timers outlive close(), and would keep the process alive for a minute.
main().then(() => process.stdout.write('', () => process.exit()));
