// Lossless conversions between byte strings and the text that users read and type.

/**
 * A string with one character per byte, as `atob` returns it. It sorts like the server's keys.
 * @typedef {string} Bytes
 */
/** @typedef {'text' | 'crlf' | 'escaped' | 'base64'} Format */

const decoder = new TextDecoder('utf-8', { ignoreBOM: true });
const encoder = new TextEncoder();

/** Matches a well-formed multibyte sequence (RFC 3629), or one byte that may need an escape. */
const SPECIAL = new RegExp([
  '[\xc2-\xdf][\x80-\xbf]',
  '(?:\xe0[\xa0-\xbf]|\xed[\x80-\x9f]|[\xe1-\xec\xee\xef][\x80-\xbf])[\x80-\xbf]',
  '(?:\xf0[\x90-\xbf]|\xf4[\x80-\x8f]|[\xf1-\xf3][\x80-\xbf])[\x80-\xbf]{2}',
  '[^ -~]|\\\\',
].join('|'), 'g');

/** @param {Bytes} bytes */
export function toArray(bytes) {
  return new Uint8Array(bytes.length).map((_, at) => bytes.charCodeAt(at));
}

/** Replaces invalid UTF-8, so the result is for display only. @param {Bytes} bytes */
export const toText = bytes => decoder.decode(toArray(bytes));

/** @param {string} text @returns {Bytes} */
export function fromText(text) {
  const array = encoder.encode(text);
  let bytes = '';
  for (let at = 0; at < array.length; at += 8192) {
    bytes += String.fromCharCode(...array.subarray(at, at + 8192));
  }
  return bytes;
}

/** @param {Bytes} byte */
const hex = byte => byte.charCodeAt(0).toString(16).padStart(2, '0');

/**
 * Writes invalid UTF-8 and invisible characters as `\xNN`, and doubles backslashes.
 * @param {Bytes} bytes
 * @param {string} keep ASCII characters to leave as they are.
 */
export function escapeBytes(bytes, keep = '') {
  return bytes.replace(SPECIAL, match => {
    if (keep.includes(match)) return match;
    if (match === '\\') return '\\\\';
    const character = match.length > 1 && toText(match);
    if (character && !/[\p{Cc}\p{Cf}\p{Z}]/u.test(character)) return character;
    return [...match].map(byte => `\\x${hex(byte)}`).join('');
  });
}

/** Reverses `escapeBytes`. Any other backslash is literal. @param {string} text */
export function unescapeBytes(text) {
  return fromText(text).replace(/\\\\|\\x([0-9a-fA-F]{2})/g, (_, digits) =>
    digits ? String.fromCharCode(parseInt(digits, 16)) : '\\');
}

/**
 * Moves an offset out of a UTF-8 sequence, by at most three bytes.
 * @param {Bytes} bytes @param {number} offset @param {1 | -1} step
 */
export function boundary(bytes, offset, step) {
  let at = offset;
  while (at > 0 && at !== offset + 3 * step && (bytes.charCodeAt(at) & 0xc0) === 0x80) at += step;
  return at;
}

/** Like `escapeBytes`, but omits the middle beyond `max` bytes. @param {Bytes} bytes */
export function label(bytes, max = 160, keep = '') {
  if (bytes.length <= max) return escapeBytes(bytes, keep);
  const head = bytes.slice(0, boundary(bytes, max / 2, -1));
  const tail = bytes.slice(boundary(bytes, bytes.length - max / 2, 1));
  return `${escapeBytes(head, keep)}…${escapeBytes(tail, keep)}`;
}

/** @param {string} text */
const showFinalSpace = text => text.replace(/ $/, '\\x20');

/** Like `label`, but also shows a final space. @param {Bytes} key */
export const keyLabel = key => showFinalSpace(label(key));

/** Like `keyLabel`, but omits nothing. @param {Bytes} key */
export const fullLabel = key => showFinalSpace(escapeBytes(key));

/** @param {Bytes} bytes */
export const percentEncode = bytes => bytes.replace(/[^\w/.~-]/g, byte => `%${hex(byte)}`);

/** @param {string} text */
export function percentDecode(text) {
  return fromText(text).replace(/%([0-9a-f]{2})/gi, (_, digits) =>
    String.fromCharCode(parseInt(digits, 16)));
}

/**
 * @type {Record<Format, {name: string, show(bytes: Bytes): string, parse(text: string): Bytes}>}
 */
export const FORMATS = {
  text: { name: 'Text', show: toText, parse: fromText },
  crlf: {
    name: 'Text with CRLF',
    show: bytes => toText(bytes).replaceAll('\r\n', '\n'),
    parse: text => fromText(text.replaceAll('\n', '\r\n')),
  },
  escaped: { name: 'Escaped bytes', show: bytes => escapeBytes(bytes, '\n'), parse: unescapeBytes },
  base64: {
    name: 'Base64',
    show: bytes => btoa(bytes).replace(/.{76}/g, '$&\n'),
    parse(text) {
      try {
        return atob(text);
      } catch {
        throw new Error('The value is not valid Base64.');
      }
    },
  },
};

/**
 * Whether the bytes survive a text area in this format. Text areas turn CR into LF.
 * @param {Bytes} bytes @param {Format} format
 */
export function isLossless(bytes, format) {
  const text = FORMATS[format].show(bytes);
  return !/[^\P{Cc}\n\t]/u.test(text) && FORMATS[format].parse(text) === bytes;
}

/** Picks the most readable lossless format. @param {Bytes} bytes @returns {Format} */
export function detectFormat(bytes) {
  if (isLossless(bytes, 'text')) return 'text';
  return isLossless(bytes, 'crlf') ? 'crlf' : 'escaped';
}

/** Whether the bytes have invalid UTF-8 or unusual control characters. @param {Bytes} bytes */
export const isBinary = bytes =>
  /[^\t\n\r -~]/.test(bytes) && !isLossless(bytes.replaceAll('\r', '\n'), 'text');
