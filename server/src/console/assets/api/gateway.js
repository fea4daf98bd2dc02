// Transport for the v3 JSON gateway: credentials, token renewal, errors and streams.

import { fromText } from '../lib/bytes.js';
import { message } from '../lib/format.js';

const UNKNOWN = 2;
const DEADLINE_EXCEEDED = 4;
const UNAVAILABLE = 14;

/** Longer than the server's own request timeout with default flags. */
const TIMEOUT_MS = 20_000;

/** @type {[RegExp, string][]} */
const EXPLANATIONS = [
  [/not capable/, 'The v3 API is not active yet. Start all members, or upgrade the leader.'],
  [/returned status 404/, 'The v3 JSON gateway is off. Remove --enable-grpc-gateway=false to '
    + 'browse keys here.'],
  [/returned status 501/, 'This proxy is read-only. Open the console on a member.'],
  [/no leader/, 'The cluster has no leader. Try again when a majority of members is connected.'],
  [/user name is empty|invalid auth token/, 'Sign in to continue.'],
  [/authentication failed/, 'Wrong user name or password.'],
];

export class ApiError extends Error {
  /**
   * @param {number} code A gRPC status code, or the HTTP status of an `/admin` route.
   * @param {string} reason The server's text.
   */
  constructor(code, reason) {
    const text = reason.replace(/^.*etcdserver: (mvcc: )?/, '');
    const explanation = EXPLANATIONS.find(([pattern]) => pattern.test(text));
    super(explanation?.[1] ?? `${text.charAt(0).toUpperCase()}${text.slice(1)}.`);
    this.code = code;
    this.reason = text;
  }
}

/** @param {unknown} error @param {RegExp} pattern */
export const hasReason = (error, pattern) =>
  error instanceof ApiError && pattern.test(error.reason);

/** A write has failed in a way that does not tell whether it was applied. */
export class Unconfirmed extends Error {
  /** @param {unknown} cause */
  constructor(cause) {
    super(`${message(cause)} The change may still take effect. Trying again is safe.`, { cause });
  }
}

/**
 * What an unconfirmed write did, as found out by a later one that succeeded.
 * @typedef {object} EarlierAttempt
 * @property {string} name The key or the rule that it was for.
 * @property {'replaced' | 'remains' | 'unknown'} outcome The first two mean that it was applied.
 */

/**
 * Awaits a write. Any failure other than `Unconfirmed` means that nothing was written.
 * @template T @param {Promise<T>} request
 */
export async function outcomeOf(request) {
  try {
    return await request;
  } catch (error) {
    throw isRefusal(error) ? error : new Unconfirmed(error);
  }
}

/** @param {unknown} error */
function isRefusal(error) {
  if (!(error instanceof ApiError) || hasReason(error, /timed out|deadline exceeded/)) return false;
  if (hasReason(error, /no leader|not capable|returned status 501/)) return true;
  return error.code !== UNAVAILABLE && error.code !== DEADLINE_EXCEEDED && error.code < 500;
}

/** @param {unknown} error */
export const needsToken = error =>
  hasReason(error, /user name is empty|invalid auth token|revision of auth store is old/);

/**
 * Kept in memory only. The password renews the token and authenticates v2 requests.
 * @type {{name: string, password: string, token: string} | undefined}
 */
let credentials;
/** @type {Promise<void> | undefined} */
let renewal;

export const userName = () => credentials?.name;

/** @param {string} name @param {string} password */
export async function authenticate(name, password) {
  const response = await post('auth/authenticate', [{ name, password }], {});
  credentials = { name, password, token: (await response.json()).token };
}

/** Replaces a rejected token, or rethrows any other error. @param {unknown} error */
async function renewToken(error) {
  if (!credentials || !needsToken(error)) throw error;
  renewal ??= authenticate(credentials.name, credentials.password)
    .catch(failure => {
      if (!hasReason(failure, /authentication (failed|is not enabled)/)) throw failure;
      credentials = undefined;
    })
    .finally(() => { renewal = undefined; });
  await renewal;
}

/**
 * Paths are relative, to work below a proxy's prefix.
 * @param {string} path @param {RequestInit} init
 */
async function send(path, init) {
  const signal = init.signal ?? AbortSignal.timeout(TIMEOUT_MS);
  try {
    return await fetch(`../${path}`, { ...init, signal, cache: 'no-store', redirect: 'error' });
  } catch {
    throw new ApiError(UNAVAILABLE, 'the server did not respond');
  }
}

/** Sends a request outside the gateway. @param {string} path @param {RequestInit} init */
export function plainRequest(path, init = {}) {
  const basic = credentials && btoa(fromText(`${credentials.name}:${credentials.password}`));
  return send(path, { ...init, headers: basic ? { Authorization: `Basic ${basic}` } : {} });
}

/**
 * Sends no credentials of its own, so any user is the one that the browser supplies.
 * @returns {Promise<import('./types.js').Session>}
 */
export async function readSession() {
  const response = await send('ui/session', {});
  if (response.ok) return response.json();
  throw new ApiError(UNAVAILABLE, `the server did not identify you (status ${response.status})`);
}

/** Calls an `/admin` route with the v3 token. @param {string} path @param {RequestInit} init */
export async function adminRequest(path, init = {}) {
  const attempt = () => send(`admin/${path}`,
    { ...init, headers: credentials ? { Authorization: credentials.token } : {} });
  const response = await attempt();
  if (response.status !== 401) return response;
  await renewToken(new ApiError(UNKNOWN, 'invalid auth token'));
  return attempt();
}

/**
 * @param {string} path @param {object[]} messages
 * @param {{token?: string, needsLeader?: boolean, signal?: AbortSignal}} options
 */
async function post(path, messages, { token, needsLeader, signal }) {
  const headers = new Headers({ 'Content-Type': 'application/json' });
  if (token) headers.set('Authorization', token);
  if (needsLeader) headers.set('Grpc-Metadata-hasleader', 'true');
  const body = messages
    .map(it => JSON.stringify(it, (_, value) => (typeof value === 'bigint' ? `${value}` : value)))
    .join('\n');
  const response = await send(`v3/${path}`, { method: 'POST', headers, body, signal });
  if (response.ok) return response;
  const failure = await response.json().catch(() => ({}));
  const wasRefused = response.status < 500 || response.status === 501;
  throw new ApiError(
    failure.code ?? failure.error?.grpc_code ?? (wasRefused ? UNKNOWN : UNAVAILABLE),
    failure.message ?? failure.error?.message ?? `the server returned status ${response.status}`,
  );
}

/**
 * Makes a unary call. With `needsLeader`, it fails at once if the member knows no leader.
 * @template {keyof import('./types.js').Responses} Path
 * @param {Path} path @param {object} request
 * @param {{needsLeader?: boolean, signal?: AbortSignal}} options
 * @returns {Promise<import('./types.js').Responses[Path]>}
 */
export async function call(path, request, options = {}) {
  const attempt = () => post(path, [request], { ...options, token: credentials?.token });
  const response = await attempt().catch(error => renewToken(error).then(attempt));
  return response.json();
}

/** Yields a body as text, and cancels it if the caller stops early. @param {Response} response */
export async function* textChunks(response) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  try {
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      yield chunk.value;
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/**
 * Opens watches on one stream, followed by a progress request. The end of the stream is an error.
 * Callers make a unary call first, which renews an expired token.
 * @param {object[]} watches @param {AbortSignal} signal
 * @returns {AsyncGenerator<import('./types.js').WatchResponse, never>}
 */
export async function* watchStream(watches, signal) {
  const requests = [...watches.map(it => ({ create_request: it })), { progress_request: {} }];
  const response = await post('watch', requests, { token: credentials?.token, signal });
  let partial = '';
  for await (const chunk of textChunks(response)) {
    const lines = chunk.split('\n');
    lines[0] = partial + lines[0];
    partial = lines.pop() ?? '';
    for (const line of lines.filter(Boolean)) {
      const { result, error } = JSON.parse(line);
      if (error) throw new ApiError(error.grpc_code, error.message);
      if (result.canceled && !result.compact_revision) {
        throw new ApiError(UNAVAILABLE, result.cancel_reason ?? 'the watch was canceled');
      }
      yield result;
    }
  }
  throw new ApiError(UNAVAILABLE, 'the server closed the watch');
}
