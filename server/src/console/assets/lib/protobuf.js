// Reads the protobuf wire format.

/** @import { Bytes } from './bytes.js' */
/** @typedef {bigint | Bytes} WireValue A signed varint, or the bytes of any other field. */
/** @typedef {Map<number, WireValue[]>} Message The values of each field number. */

/** @param {Bytes} bytes @returns {Message | undefined} Nothing if the message is malformed. */
export function readMessage(bytes) {
  let at = 0;
  function varint() {
    for (let value = 0n, shift = 0n; at < bytes.length && shift < 70n; shift += 7n) {
      const byte = bytes.charCodeAt(at++);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return BigInt.asIntN(64, value);
    }
    return undefined;
  }
  /** @param {bigint | undefined} length */
  function take(length) {
    if (length === undefined || length < 0 || length > bytes.length - at) return undefined;
    return bytes.slice(at, at += Number(length));
  }
  const readers = [varint, () => take(8n), () => take(varint()), null, null, () => take(4n)];
  /** @type {Message} */
  const message = new Map();
  while (at < bytes.length) {
    const tag = varint() ?? 0n;
    const [number, value] = [Number(tag >> 3n), readers[Number(tag & 7n)]?.()];
    if (number < 1 || value === undefined) return undefined;
    if (!message.get(number)?.push(value)) message.set(number, [value]);
  }
  return message;
}

/** @param {Message | undefined} message @param {number} number */
export function bytesField(message, number) {
  const value = message?.get(number)?.at(-1);
  return typeof value === 'string' ? value : '';
}

/** @param {Message | undefined} message @param {number} number */
export function integerField(message, number) {
  const value = message?.get(number)?.at(-1);
  return typeof value === 'bigint' ? value : 0n;
}
