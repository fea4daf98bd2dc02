// Writes a tree of fields in the style of `kubectl get -o yaml`. The result is for display only.

/** @import { Fields, Tree } from './tree.js' */

const PLAIN = /^[\p{L}\d/](?:[\p{L}\d_./@=+,*-]|[: ](?=[\p{L}\d/]))*$/u;
const AMBIGUOUS = /^(?:true|false|null|yes|no|on|off|[\d.e+-]+)$|: /i;
const INVISIBLE = /[^\P{Cc}\n\t]|[\p{Cf}\u2028\u2029]/gu;
const PLAIN_LENGTH_MAX = 1000;
/** Indentation can multiply the size of a value, so later lines are left out. */
const LENGTH_MAX = 4 * 1024 * 1024;

/** @param {string} text */
function quote(text) {
  if (text.length <= PLAIN_LENGTH_MAX && PLAIN.test(text) && !AMBIGUOUS.test(text)) return text;
  return JSON.stringify(text).replace(INVISIBLE, character =>
    `\\u${character.codePointAt(0)?.toString(16).padStart(4, '0')}`);
}

/**
 * @param {string} head What precedes the value on its first line.
 * @param {Tree} tree @param {string} indent @returns {Generator<string>}
 */
function* lines(head, tree, indent) {
  if (typeof tree === 'string') {
    if (!tree.includes('\n') || tree.search(INVISIBLE) >= 0) return yield `${head} ${quote(tree)}`;
    yield `${head} ${tree.endsWith('\n') ? '|' : '|-'}`;
    for (const line of tree.replace(/\n$/, '').split('\n')) yield indent + line;
  } else if (Array.isArray(tree)) {
    yield tree.length ? head : `${head} []`;
    for (const item of tree) yield* lines(`${indent}-`, item, `${indent}  `);
  } else if (tree instanceof Map) {
    if (!tree.size) return yield `${head} {}`;
    // The first field of a list item shares the line of its dash.
    let start = head.endsWith('-') ? `${head} ` : indent;
    if (head.endsWith(':')) yield head;
    for (const [name, value] of tree) {
      yield* lines(`${start}${quote(name)}:`, value, Array.isArray(value) ? indent : `${indent}  `);
      start = indent;
    }
  } else {
    yield `${head} ${tree.literal}`;
  }
}

/** @param {Fields} fields */
export function toYaml(fields) {
  let text = '';
  for (const line of lines('', fields, '')) {
    if (text.length > LENGTH_MAX) break;
    text += text ? `\n${line}` : line;
  }
  return text;
}
