// Parses the point in history that an undo returns to.

/** @type {Record<string, number>} */
const UNIT_MS = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000, w: 604_800_000 };
const TIME =
  /^(\d{4}-\d\d-\d\d)[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?) ?(?:(Z|UTC|GMT)|([+-]\d\d):?(\d\d)?)?$/;

/**
 * Accepts a revision, an age such as `1h30m`, or a time, which is local unless it names a zone.
 * @param {string} input @param {number} now @param {number} latest
 * @returns {bigint | number} A revision, or milliseconds since the Unix epoch.
 */
export function parsePoint(input, now, latest = now) {
  const text = input.trim();
  if (/^0*[1-9]\d{0,17}$/.test(text)) return BigInt(text);
  const [, day, clock, utc, hours, minutes = '00'] = TIME.exec(text) ?? [];
  const zone = hours ? `${hours}:${minutes}` : utc ? 'Z' : '';
  // `Date` would turn February 30 into a day in March.
  let time = new Date(day).toJSON()?.startsWith(day) ? Date.parse(`${day}T${clock}${zone}`) : NaN;
  if (/^(\d+[smhdw])+$/.test(text)) {
    time = [...text.matchAll(/(\d+)(.)/g)]
      .reduce((rest, [, count, unit]) => rest - Number(count) * UNIT_MS[unit], now);
  }
  if (time > latest) throw new Error(`${text} is in the future. Enter an earlier time.`);
  if (time >= 0) return time;
  throw new Error(`“${text}” is not a revision, an age or a time. Enter, for example, 57, 10m or `
    + '2026-01-31 14:05.');
}
