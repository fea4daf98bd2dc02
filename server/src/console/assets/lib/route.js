// The URL fragment names the view and the selected key or directory.

import { percentDecode, percentEncode } from './bytes.js';

/** @import { Bytes } from './bytes.js' */
/** @typedef {{key: Bytes, isDirectory: boolean}} Target */
/** @typedef {{element: HTMLElement, select?: (target: Target) => void}} View */

/** @param {'keys' | 'history'} view @param {Bytes} key */
export const link = (view, key, isDirectory = false) =>
  `#${view}?${isDirectory ? 'dir' : 'key'}=${percentEncode(key)}`;

export function currentRoute() {
  const [, view = 'cluster', kind, key = ''] =
    /^#(keys|history)(?:\?(key|dir)=(.*))?$/.exec(location.hash) ?? [];
  return { view, target: { key: percentDecode(key), isDirectory: kind === 'dir' } };
}
