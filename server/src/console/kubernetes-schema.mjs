// Prints assets/kubernetes.json: the field names and types of Kubernetes' stable stored kinds.
//
//   node kubernetes-schema.mjs DIRECTORY > assets/kubernetes.json
//
// DIRECTORY holds the sources of the Go modules k8s.io/api and k8s.io/apimachinery, as `api` and
// `apimachinery`. assets/lib/kubernetes.js describes the format.

import { readFileSync, readdirSync } from 'node:fs';
import { dirname, join } from 'node:path';

/** Groups whose objects are never stored. */
const TRANSIENT = /^(admission|apidiscovery|authentication|authorization)\//;
/** Types that the console decodes itself, because their JSON form is not an object of fields. */
const BUILT_IN = /^(Time|MicroTime|Duration|Quantity|IntOrString|FieldsV1|RawExtension)$/;
const SCALARS = { string: 'string', bytes: 'bytes', bool: 'bool', int32: 'int', int64: 'int' };
const FIELD = /^ *(?:(optional|repeated) (\S+)|map<.*, (\S+)>) (\w+) = (\d+)/gm;

const root = process.argv[2];
if (!root) throw new Error('usage: node kubernetes-schema.mjs DIRECTORY');

const directories = readdirSync(join(root, 'api'), { recursive: true })
  .filter(path => /\/v\d\/generated\.proto$/.test(path) && !TRANSIENT.test(path))
  .map(path => join('api', dirname(path)))
  .sort();
const packages = [...directories, 'apimachinery/pkg/apis/meta/v1'].map(directory => {
  const read = file => readFileSync(join(root, directory, file), 'utf8');
  const go = readdirSync(join(root, directory))
    .filter(file => /^(types|register).*\.go$/.test(file)).map(read).join('\n');
  const [, group] = /^const GroupName = "(.*)"/m.exec(go);
  const apiVersion = [group, directory.split('/').at(-1)].filter(Boolean).join('/');
  const proto = read('generated.proto').replace(/^\s*\/\/.*$/gm, '');
  return { name: `.k8s.io.${directory.replaceAll('/', '.')}`, apiVersion, go, proto };
});

function typeName(type, own) {
  const [, owner, name] = /^(?:(.*)\.)?(\w+)$/.exec(type);
  if (SCALARS[type] || BUILT_IN.test(name)) return SCALARS[type] ?? name;
  return `${(owner ? packages.find(it => it.name === owner) : own).apiVersion}.${name}`;
}

/** Returns a message's fields. Only the Go struct has their JSON names and options. */
function fields(own, message, body) {
  const struct = new RegExp(`^type ${message} struct \\{\\n([^]*?)^\\}`, 'm').exec(own.go)?.[1];
  const declarations = [...body.matchAll(FIELD)];
  return Object.fromEntries(declarations.map(([, label, type, mapType, name, number]) => {
    const tag = new RegExp(`^(?!\\s*//).*protobuf:"\\w+,${number}\\b.*$`, 'm');
    const line = tag.exec(struct ?? '')?.[0] ?? '';
    const jsonName = /json:"([^",]*)/.exec(line)?.[1] ?? name;
    const omitsZero = /^[^*`]*`.*json:"[^"]*,omit/.test(line);
    const shape = { optional: omitsZero ? '?' : '', repeated: '[]' }[label] ?? '{}';
    return [number, `${jsonName} ${shape}${typeName(type ?? mapType, own)}`];
  }));
}

const messages = new Map(packages.flatMap(own =>
  [...own.proto.matchAll(/^message (\w+) \{\n([^]*?)^\}/gm)]
    .map(([, name, body]) => [`${own.apiVersion}.${name}`, () => fields(own, name, body)])));

const isKind = name =>
  !name.startsWith('meta.') && messages.get(name)()[1]?.endsWith('.ObjectMeta');
const used = new Set([...messages.keys()].filter(isKind));
// Iterating a set also visits what is added meanwhile.
for (const name of used) {
  for (const field of Object.values(messages.get(name)())) {
    const type = field.replace(/^\S* \W*/, '');
    if (messages.has(type)) used.add(type);
  }
}
const lines = [...used].sort().map(name => `"${name}":${JSON.stringify(messages.get(name)())}`);
console.log(`{\n${lines.join(',\n')}\n}`);
