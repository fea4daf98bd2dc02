// Presents the findings of the member's health checks, which are those of `quoratectl doctor`.

import { h, notice } from '../lib/dom.js';

/** @import { Snapshot } from '../api/cluster.js' */
/** @import { Finding } from '../api/types.js' */

/** @type {Record<Finding['severity'], 'info' | 'warn' | 'bad'>} */
const TONES = { ok: 'info', unknown: 'info', warning: 'warn', failure: 'bad' };

/** The findings other than `ok`, the most severe first. @param {Snapshot} snapshot */
export const problems = ({ health }) => health?.findings.filter(it => it.severity !== 'ok') ?? [];

/** @param {Finding} finding */
export function findingNotice({ check, severity, message, fix, runbook }) {
  const subject = severity === 'unknown' ? `${check} (unknown)` : check;
  return notice(TONES[severity], h('strong', {}, `${subject}: ${message}.`),
    ` Fix: ${fix}. See ${runbook}`);
}
