// Launches the Chromium that is on PATH, or the one that CHROMIUM names.

import { existsSync } from 'node:fs';
import { delimiter, join } from 'node:path';
import { chromium } from 'playwright-core';

/** Keeps Chromium from contacting anything but the servers under test. */
const OFFLINE = [
  '--disable-background-networking', '--disable-component-update', '--disable-sync',
  '--no-first-run', '--disable-quic',
];

/** @param {string[]} flags */
function options(flags) {
  const candidates = (process.env.PATH ?? '').split(delimiter).map(it => join(it, 'chromium'));
  const executablePath = process.env.CHROMIUM ?? candidates.find(existsSync);
  if (!executablePath) throw new Error('chromium is not on PATH; install it or set CHROMIUM');
  return { executablePath, args: ['--disable-gpu', ...OFFLINE, ...flags] };
}

export const launchBrowser = () => chromium.launch(options([]));

/**
 * Launches with the preferences in `profile` and the certificate database in `home`.
 * @param {string} profile
 * @param {string} home
 * @param {string[]} flags
 */
export const launchProfile = (profile, home, flags) =>
  chromium.launchPersistentContext(profile, {
    ...options(flags), env: { ...process.env, HOME: home },
  });
