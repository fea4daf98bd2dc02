// Parses the counts and sizes that users type. The rules are those of `quoratectl limit`, and
// thousands may also be separated by commas, as the console prints them.

/** @type {Map<string, bigint>} */
const SCALES = new Map([...'kmgt'].flatMap((letter, at) => {
  const [binary, decimal] = [1024n ** BigInt(at + 1), 1000n ** BigInt(at + 1)];
  return [
    [letter, binary], [`${letter}i`, binary], [`${letter}ib`, binary], [`${letter}b`, decimal],
  ];
}));
const AMOUNT = /^(\d*|[1-9]\d{0,2}(?:,\d{3})+)(?:\.(\d*))?\s*([a-z]*)$/;
const EXAMPLES = {
  count: 'a whole number, such as 1000',
  size: 'a number of bytes, such as 1572864, 512 MiB or 1 GB',
};

/**
 * Only a size with a unit may have a fraction, and it is then rounded down to whole bytes.
 * @param {string} name The field, for the error. @param {string} text
 * @param {'count' | 'size'} kind
 */
export function parseAmount(name, text, kind) {
  const [, whole, fraction, unit] = AMOUNT.exec(text.trim().toLowerCase()) ?? [];
  let scale = kind === 'size' ? SCALES.get(unit) : undefined;
  if (fraction === undefined && (unit === '' || kind === 'size' && unit === 'b')) scale = 1n;
  if (!scale || !whole && !fraction) {
    throw new Error(`${name} must be ${EXAMPLES[kind]}, and not “${text.trim()}”.`);
  }
  const digits = BigInt(whole.replaceAll(',', '') + (fraction ?? ''));
  const amount = Number(digits * scale / 10n ** BigInt(fraction?.length ?? 0));
  if (!Number.isSafeInteger(amount)) throw new Error(`${name} is too large: “${text.trim()}”.`);
  return amount;
}

/** Writes a size so that `parseAmount` returns exactly the same. @param {number} bytes */
export function exactSize(bytes) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  const power = bytes && units.findLastIndex((_, at) => bytes % 1024 ** at === 0);
  return `${bytes / 1024 ** power} ${units[power]}`;
}
