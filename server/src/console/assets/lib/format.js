// Formats numbers, sizes, times and errors for display.

/** @param {number} value */
export const number = value => value.toLocaleString('en-US', {
  maximumFractionDigits: value < 100 ? 1 : 0,
});

/** @param {number} count @param {string} noun */
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? '' : 's'}`;

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${number(bytes / 1024 ** power)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

/** @param {number} seconds */
export function duration(seconds) {
  const total = Math.max(0, Math.ceil(seconds));
  const [minutes, hours, days] = [60, 3600, 86400].map(unit => Math.floor(total / unit));
  if (days) return `${days}d ${hours % 24}h`;
  if (hours) return `${hours}h ${minutes % 60}m`;
  return minutes ? `${minutes}m ${total % 60}s` : `${total}s`;
}

/** Local time, as `2026-01-31 14:05:09`. @param {number} milliseconds Since the Unix epoch. */
export const dateTime = milliseconds => new Date(milliseconds).toLocaleString('sv-SE');

/** @param {string} text */
export const capitalize = text => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {unknown} error */
export const message = error => (error instanceof Error ? error.message : String(error));
