// What fills the store, and who loads this member. Names in these responses are already escaped.

import { ApiError, adminRequest } from './gateway.js';

/** @import { Load, Space } from './types.js' */

/** @param {string} route @param {Record<string, string | number | boolean>} parameters */
async function read(route, parameters) {
  const query = Object.entries(parameters).map(([name, value]) => [name, `${value}`]);
  const response = await adminRequest(`${route}?${new URLSearchParams(query)}`);
  const document = await response.json().catch(() => ({}));
  if (response.ok) return document;
  throw new ApiError(response.status, document.message ?? 'this server does not report usage');
}

/**
 * @param {import('../lib/bytes.js').Bytes} prefix @param {number} depth @param {number} limit
 * @returns {Promise<Space>}
 */
export const readSpace = (prefix, depth, limit, history = false) =>
  read('du', { prefix: btoa(prefix), depth, limit, history });

/** @param {number} seconds @returns {Promise<Load>} */
export const readLoad = seconds => read('top', { seconds });
