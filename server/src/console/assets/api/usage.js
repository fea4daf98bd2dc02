// What fills the store, who loads the members, and the limits on both. Names in these responses
// are already escaped.

import { ApiError, adminRequest, hasReason, outcomeOf } from './gateway.js';

/** @import { Limit, MemberLoad, Space, Subject } from './types.js' */

/**
 * @param {string} route @param {Record<string, string | number | boolean>} parameters
 * @param {RequestInit} init
 */
async function call(route, parameters, init = {}) {
  const query = Object.entries(parameters).map(([name, value]) => [name, `${value}`]);
  const response = await adminRequest(`${route}?${new URLSearchParams(query)}`, init);
  const document = await response.json().catch(() => ({}));
  if (response.ok) return document;
  const message = document.message ?? `the server returned status ${response.status}`;
  throw new ApiError(response.status, message);
}

/**
 * @param {import('../lib/bytes.js').Bytes} prefix @param {number} depth @param {number} limit
 * @returns {Promise<Space>}
 */
export const readSpace = (prefix, depth, limit, history = false) =>
  call('du', { prefix: btoa(prefix), depth, limit, history });

/** @param {number} seconds @returns {Promise<{members: MemberLoad[]}>} */
export const readLoad = seconds => call('top', { seconds, members: 'all' });

/** @returns {Promise<Limit[]>} */
export const readLimits = async () => (await call('limits', {})).limits;

/** `null` lifts a limit. @param {Subject} subject @param {Record<string, number | null>} limits */
export const setLimit = (subject, limits) =>
  outcomeOf(call('limits', subject, { method: 'PUT', body: JSON.stringify(limits) }));

/** A rule that is already gone counts as removed. @param {Subject} subject */
export async function removeLimit(subject) {
  await outcomeOf(call('limits', subject, { method: 'DELETE' })).catch(error => {
    if (!hasReason(error, /there is no rule/)) throw error;
  });
}
