// Recognizes and decodes what kube-apiserver stores: built-in kinds as protobuf in a `k8s\0`
// envelope, custom resources as JSON, and either of them encrypted.

import { fromText, isBinary, label, toText } from './bytes.js';
import { parseJson } from './json.js';
import { bytesField, integerField, readMessage } from './protobuf.js';

/** @import { Bytes } from './bytes.js' */
/** @import { Message, WireValue } from './protobuf.js' */
/** @import { Fields, Tree } from './tree.js' */
/**
 * The contents of kubernetes.json. For each `API_VERSION.MESSAGE`, it maps field numbers to
 * `NAME TYPE`. A field without a name is inlined. A type is preceded by `[]` for a list, by `{}`
 * for a map, and by `?` if the API omits its zero value.
 * @typedef {Record<string, Record<number, string> | undefined>} Schema
 */
/**
 * @typedef {object} KubernetesObject
 * @property {string} kind Escaped for display.
 * @property {string} name Escaped for display, and preceded by the namespace.
 * @property {boolean} isProtobuf
 * @property {(schema: Schema) => Fields} fields
 */

const MAGIC = 'k8s\0';
const DEPTH_MAX = 32;
/** Kinds that the schema lacks still start with their metadata. */
const UNKNOWN_KIND = { 1: 'metadata meta.k8s.io/v1.ObjectMeta' };
const DATE_MS_MAX = 8.64e15;

/** Returns the provider and key name of a value that is encrypted at rest. @param {Bytes} value */
export function encryption(value) {
  const match = /^k8s:enc:([^:]+):v\d+:([^:]*):/.exec(value.slice(0, 512));
  return match && { provider: label(match[1]), key: label(match[2]) };
}

/** @param {Bytes} namespace @param {Bytes} name */
const qualified = (namespace, name) => label(namespace ? `${namespace}/${name}` : name);

/** @param {Bytes} value @returns {KubernetesObject | undefined} */
export function protobufObject(value) {
  if (!value.startsWith(MAGIC)) return undefined;
  const envelope = readMessage(value.slice(MAGIC.length));
  const [type, object] = [1, 2].map(number => readMessage(bytesField(envelope, number)));
  const [apiVersion, kind] = [1, 2].map(number => bytesField(type, number));
  if (!kind || !object) return undefined;
  const metadata = readMessage(bytesField(object, 1));
  return {
    kind: label(kind),
    name: qualified(bytesField(metadata, 3), bytesField(metadata, 1)),
    isProtobuf: true,
    fields: schema => new Map([
      ['apiVersion', toText(apiVersion)], ['kind', toText(kind)],
      ...decodeMessage(object, schema[`${apiVersion}.${kind}`] ?? UNKNOWN_KIND, schema, 0),
    ]),
  };
}

/** @param {Bytes} value @returns {KubernetesObject | undefined} */
export function jsonObject(value) {
  const root = value.includes('"apiVersion"') && !isBinary(value) && parseJson(toText(value));
  if (!(root instanceof Map)) return undefined;
  const metadata = root.get('metadata');
  if (!(metadata instanceof Map)) return undefined;
  const [apiVersion, kind, namespace, name] = [
    root.get('apiVersion'), root.get('kind'), metadata.get('namespace'), metadata.get('name'),
  ].map(it => (typeof it === 'string' ? fromText(it) : ''));
  if (!apiVersion || !kind) return undefined;
  const fields = () => root;
  return { kind: label(kind), name: qualified(namespace, name), isProtobuf: false, fields };
}

/**
 * Fields that the schema lacks are named by their numbers.
 * @param {Message} message @param {Record<number, string>} declarations @param {Schema} schema
 * @param {number} depth @returns {Fields}
 */
function decodeMessage(message, declarations, schema, depth) {
  /** @type {Fields} */
  const fields = new Map();
  for (const [number, values] of message) {
    const [, name = `field ${number}`, shape = values.length > 1 ? '[]' : '', type = ''] =
      /^(\S*) (\W*)(.*)/.exec(declarations[number] ?? '') ?? [];
    /** @param {WireValue} value */
    const decode = value => decodeValue(value, type, schema, depth + 1);
    const last = values[values.length - 1];
    if (shape === '[]') {
      fields.set(name, values.map(decode));
    } else if (shape === '{}') {
      const entries = values.map(value => readMessage(`${value}`));
      fields.set(name, new Map(entries.map(entry =>
        [toText(bytesField(entry, 1)), decode(entry?.get(2)?.at(-1) ?? '')])));
    } else if (last || shape !== '?') {
      const value = decode(last);
      if (name || !(value instanceof Map)) fields.set(name, value);
      else value.forEach((inner, innerName) => fields.set(innerName, inner));
    }
  }
  return fields;
}

/**
 * @param {WireValue} value @param {string} type @param {Schema} schema @param {number} depth
 * @returns {Tree}
 */
function decodeValue(value, type, schema, depth) {
  if (typeof value === 'bigint') return { literal: `${type === 'bool' ? value !== 0n : value}` };
  const isMessage = type ? !/^(string|bytes|int|bool)$/.test(type) : isBinary(value);
  const message = isMessage && depth < DEPTH_MAX && readMessage(value);
  if (!message) return scalar(value);
  const [number, bytes] = [integerField(message, 1), bytesField(message, 1)];
  switch (type) {
    case 'Time':
    case 'MicroTime':
      return value ? timestamp(number, integerField(message, 2)) : { literal: 'null' };
    case 'Duration':
      return `${Number(number) / 1e9}s`;
    case 'Quantity':
      return scalar(bytes);
    case 'IntOrString':
      return number ? scalar(bytesField(message, 3)) : { literal: `${integerField(message, 2)}` };
    case 'certificates.k8s.io/v1.ExtraValue':
      return (message.get(1) ?? []).map(item => scalar(`${item}`));
    case 'FieldsV1':
    case 'RawExtension':
      return parseJson(toText(bytes)) ?? scalar(bytes);
    default:
      return decodeMessage(message, schema[type] ?? {}, schema, depth);
  }
}

/** @param {Bytes} bytes */
const scalar = bytes => (isBinary(bytes) ? { literal: `!!binary ${btoa(bytes)}` } : toText(bytes));

/** @param {bigint} seconds @param {bigint} nanoseconds */
function timestamp(seconds, nanoseconds) {
  const milliseconds = Number(seconds) * 1000;
  if (Math.abs(milliseconds) > DATE_MS_MAX) return { literal: `${seconds}` };
  const fraction = nanoseconds ? `.${`${nanoseconds / 1000n}`.padStart(6, '0')}` : '';
  return new Date(milliseconds).toISOString().replace('.000', fraction);
}
