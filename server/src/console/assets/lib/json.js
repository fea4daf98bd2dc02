// Formats and parses JSON by its tokens. `JSON.parse` alone would round large numbers, reorder
// numeric keys and drop repeated ones.

/** @import { Tree } from './tree.js' */

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^ \t\r\n"{}[\],:]+/g;
const DEPTH_MAX = 64;
/** Indentation can multiply the size of a value. */
const FORMATTED_LENGTH_MAX = 8 * 1024 * 1024;

/** Returns the tokens of a valid object or array that is not too deep. @param {string} text */
function tokenize(text) {
  if (!/^\s*[{[]/.test(text)) return undefined;
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  const tokens = text.match(TOKEN) ?? [];
  let depth = 0;
  for (const token of tokens) {
    if (token === '}' || token === ']') depth--;
    else if ((token === '{' || token === '[') && ++depth > DEPTH_MAX) return undefined;
  }
  return tokens;
}

/** Indents an object or array, changing only white space. @param {string} text */
export function formatJson(text) {
  const tokens = tokenize(text);
  if (!tokens) return undefined;
  let [formatted, depth, previous] = ['', 0, ''];
  for (const token of tokens) {
    const [closes, wasOpened] = [token === '}' || token === ']', /^[{[]/.test(previous)];
    depth += Number(wasOpened) - Number(closes);
    if (closes !== wasOpened || previous === ',') formatted += `\n${'  '.repeat(depth)}`;
    formatted += token === ':' ? ': ' : token;
    if (formatted.length > FORMATTED_LENGTH_MAX) return undefined;
    previous = token;
  }
  return formatted;
}

/** Parses an object or array, and keeps its numbers as written. @param {string} text */
export function parseJson(text) {
  const tokens = tokenize(text);
  if (!tokens) return undefined;
  let at = 0;
  /** @param {string} close */
  const hasItem = close => {
    if (tokens[at] === ',') at++;
    if (tokens[at] !== close) return true;
    at++;
    return false;
  };
  /** @returns {Tree} */
  const parse = () => {
    const token = tokens[at++];
    if (token === '[') {
      const items = [];
      while (hasItem(']')) items.push(parse());
      return items;
    }
    if (token !== '{') return token[0] === '"' ? JSON.parse(token) : { literal: token };
    const fields = new Map();
    while (hasItem('}')) {
      const name = JSON.parse(tokens[at]);
      at += 2;
      fields.set(name, parse());
    }
    return fields;
  };
  return parse();
}
