// The URL fragment names the view and what is selected in it.

import { percentDecode, percentEncode } from './bytes.js';

/** @import { Bytes } from './bytes.js' */
/** @typedef {{key: Bytes, isDirectory: boolean}} Target */
/** @typedef {{element: HTMLElement, select?: (target: Target) => void}} View */

export const VIEWS = [
  'cluster', 'load', 'space', 'keys', 'history', 'leases', 'locks', 'users', 'roles',
];

/** @param {string} view @param {Bytes} key Also a lease ID, or the name of a user or role. */
export const link = (view, key, isDirectory = false) =>
  `#${view}?${isDirectory ? 'dir' : 'key'}=${percentEncode(key)}`;

export function currentRoute() {
  const [, name, kind, key = ''] = /^#(\w+)(?:\?(key|dir)=(.*))?$/.exec(location.hash) ?? [];
  const view = [...VIEWS, 'manual'].includes(name) ? name : 'cluster';
  return { view, target: { key: percentDecode(key), isDirectory: kind === 'dir' } };
}
