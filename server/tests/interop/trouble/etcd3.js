// npm's etcd3 as a client program. See protocol.py.
'use strict';

const { Etcd3 } = require('etcd3');

const [password, ...endpoints] = process.argv.slice(2);

endpoints.forEach((hosts, instance) => {
  const say = (...words) => console.log([instance, ...words].join(' ').replace(/\s+/g, ' '));
  const auth = password ? { username: 'root', password } : undefined;
  const client = new Etcd3({ hosts: hosts.split(','), auth });

  client.watch().key('watched').watcher()
    .on('put', (event) => say('event', event.value))
    .on('error', (error) => say('dead', error))
    .on('end', () => say('dead', 'the watch was canceled'));
  client.lease(15)
    .on('keepaliveSucceeded', () => say('renewed'))
    .on('lost', (error) => say('lost', error));

  let calls = 0;
  setInterval(() => {
    const number = calls++;
    say('call', number);
    client.put('written').value('').options({ deadline: Date.now() + 7000 })
      .then(() => say('ok', number), (error) => say('failed', number, error));
  }, 250);
});
