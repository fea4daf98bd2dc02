// Readable forms of structured values. They are only displayed; every write uses the stored bytes.

import { fromText, isBinary } from '../lib/bytes.js';
import { formatJson } from '../lib/json.js';
import { jsonObject, protobufObject } from '../lib/kubernetes.js';
import { toYaml } from '../lib/yaml.js';

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { KubernetesObject, Schema } from '../lib/kubernetes.js' */
/** @typedef {{format: string, object?: KubernetesObject, text(): Promise<Bytes>}} Readable */

/** Loaded when the first object needs it. @type {Promise<Schema> | undefined} */
let schema;

const loadSchema = () => (schema ??= fetch('kubernetes.json')
  .then(response => response.json())
  .catch(cause => {
    schema = undefined;
    throw new Error('The member did not send Kubernetes’ field names. Try again.', { cause });
  }));

/** @param {KubernetesObject} object */
async function describe(object) {
  const fields = object.fields(object.isProtobuf ? await loadSchema() : {});
  const metadata = fields.get('metadata');
  // kubectl hides it too. It is often longer than the rest of the object.
  if (metadata instanceof Map && metadata.has('managedFields')) {
    metadata.set('managedFields', { literal: '# not shown' });
  }
  return fromText(toYaml(fields));
}

/** @param {Bytes} value @returns {Readable | undefined} */
export function readableForm(value) {
  const object = protobufObject(value) ?? jsonObject(value);
  if (object) {
    const format = `Kubernetes object in ${object.isProtobuf ? 'protobuf' : 'JSON'}`;
    return { format, object, text: () => describe(object) };
  }
  const json = formatJson(value);
  return json && !isBinary(value) ? { format: 'JSON', text: async () => json } : undefined;
}
