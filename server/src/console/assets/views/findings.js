// Sums up and lists the findings of the health checks, which are those of `quoratectl doctor`.

import { badge, h } from '../lib/dom.js';
import { capitalize, plural } from '../lib/format.js';
import { keyed } from '../lib/patch.js';
import { link } from '../lib/route.js';

/** @import { Monitor, Snapshot } from '../api/cluster.js' */
/** @import { Finding, Member } from '../api/types.js' */

export const TONES = { ok: 'good', unknown: '', warning: 'warn', failure: 'bad' };

/** The findings other than `ok`, the most severe first. @param {Snapshot} snapshot */
export const problems = ({ findings }) => findings.filter(it => it.severity !== 'ok');

/** @param {Snapshot} snapshot @param {Member} member */
export function memberState(snapshot, { id, name, error }) {
  const found = problems(snapshot).filter(it => (it.member ?? id) === id);
  const own = found.filter(it => it.member);
  const cause = (own.find(it => it.unhealthy) ?? found.find(it => it.unhealthy))?.message;
  if (!name) return { text: 'Not started', tone: 'warn', cause };
  if (error && own[0]?.severity === 'failure') {
    return { text: 'Unreachable', tone: 'bad', cause: `It is down or cut off; ${own[0].message}` };
  }
  if (error) return { text: 'Unknown', tone: '', cause: own[0]?.message };
  return cause ? { text: 'Unhealthy', tone: 'bad', cause } : { text: 'Healthy', tone: 'good' };
}

/**
 * `text` is for the badge, and `title` for the Cluster view. In an outage, the page's own requests
 * may fail.
 * @param {Monitor} monitor
 * @returns {{text: string, tone?: string, title?: string, cause?: string, isOutage?: boolean}}
 */
export function verdict({ snapshot, isReachable }) {
  const serving = snapshot?.members.find(it => it.id === snapshot.id);
  if (!isReachable) {
    const cause = `${serving ? `Member ${serving.name}` : 'The member'} does not respond at `
      + `${location.host}, so this page is out of date. Reconnecting…`;
    return { text: 'Disconnected', tone: 'bad', cause, isOutage: true };
  }
  if (!snapshot) return { text: 'Connecting' };
  const { id, leader, members } = snapshot;
  // A member names a dead leader until its election timeout, but the health check makes a read.
  if (!leader && serving?.leader === null) {
    const cause = `${serving.name} has no leader. Writes fail and keys may be out of date until a `
      + 'majority of the members is connected.';
    return { text: 'No quorum', tone: 'bad', cause, isOutage: true };
  }
  const found = problems(snapshot);
  const states = members.map(it => ({ name: it.name || it.id, ...memberState(snapshot, it) }));
  const ailing = states.filter(it => it.tone !== 'good');
  const worst = ailing.find(it => it.tone === 'bad') ?? ailing.at(0);
  if (worst) {
    const names = ailing.filter(it => it.text === worst.text).map(it => it.name);
    const subject = names.length > 1 ? `Members ${names.join(', ')} are` : `Member ${names[0]} is`;
    const healthy = members.length - ailing.length;
    return {
      text: healthy ? `${healthy} of ${members.length} healthy` : worst.text,
      tone: found[0]?.severity === 'failure' ? 'bad' : worst.tone,
      title: `${subject} ${worst.text.toLowerCase()}`,
      cause: `${worst.cause ?? 'See the findings'}.`,
      isOutage: found.some(it =>
        it.unhealthy && it.severity === 'failure' && (it.member ?? id) === id),
    };
  }
  const title = `${members.length > 1 ? `All ${members.length} members are` : 'The member is'} up`;
  if (!found.length) return { text: 'Healthy', tone: 'good', title: `${title} and healthy` };
  const [{ severity, message }] = found;
  const text = plural(found.filter(it => it.severity === severity).length, severity);
  return severity === 'failure'
    ? { text, tone: 'bad', title: `${title}, but at risk`, cause: `${message}.` }
    : { text, tone: TONES[severity], title: `${title} and healthy` };
}

/** While the serving member is silent, links to the others' consoles. @param {Monitor} monitor */
export function otherConsoles({ snapshot, isReachable, addresses }) {
  const links = addresses.filter(it => it.id !== snapshot?.id).flatMap(({ name, clientURLs }) =>
    clientURLs.filter(url => /^https?:\/\//.test(url) && url !== location.origin).slice(0, 1)
      .map(url => h('a', { href: `${url}/ui/${location.hash}` }, name)));
  return !isReachable && links.length > 0
    && h('p', 'names', 'Open the console of another member:', ...links);
}

/** A failure shows its fix at once. @param {Finding} finding */
export function findingItem({ check, severity, member, message, fix, runbook = '' }) {
  const details = h('details', { open: severity === 'failure' },
    h('summary', {}, h('strong', {}, `${check}: `), message), h('p', 'muted', `Fix: ${fix}.`));
  return keyed(`${check} ${member} ${severity} ${runbook}`,
    h('li', {}, badge(capitalize(severity), TONES[severity]), details,
      h('a', { href: link('manual', runbook.replace('docs/', '')) }, 'Runbook')));
}

/** @param {{check: string, message: string}} note */
export const noteItem = ({ check, message }) =>
  h('li', {}, badge('Note'), h('span', {}, h('strong', {}, `${check}: `), message));
