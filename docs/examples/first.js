// Writes a key over TLS, reads it back, and prints it. See docs/clients.md.
//
// It needs ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY.

const { readFileSync } = require('node:fs');
const { Etcd3 } = require('etcd3');

const client = new Etcd3({
  hosts: process.env.ETCDCTL_ENDPOINTS.split(','),
  credentials: {
    rootCertificate: readFileSync(process.env.ETCDCTL_CACERT),
    certChain: readFileSync(process.env.ETCDCTL_CERT),
    privateKey: readFileSync(process.env.ETCDCTL_KEY),
  },
});
client.put('/app/greeting').value('hello')
  .then(() => client.get('/app/greeting').string())
  .then(console.log)
  .finally(() => client.close());
