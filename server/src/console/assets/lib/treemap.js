// Divides a rectangle into parts with given areas, which are kept close to squares.

/** @typedef {{x: number, y: number, width: number, height: number}} Box */

/**
 * The squarified layout of Bruls, Huizing and van Wijk: fills a strip along the shorter side for as
 * long as that makes its boxes squarer, and then continues with the rest.
 * @param {number[]} sizes Positive, and best in descending order.
 * @param {number} width @param {number} height @returns {Box[]}
 */
export function treemap(sizes, width, height) {
  const sum = (/** @type {number[]} */ parts) => parts.reduce((a, b) => a + b, 0);
  const scale = width * height / sum(sizes);
  const areas = sizes.map(size => size * scale);
  /** @type {Box[]} */
  const boxes = [];
  let [x, y] = [0, 0];
  while (areas.length) {
    const isColumn = width - x >= height - y;
    const side = isColumn ? height - y : width - x;
    const worstRatio = (/** @type {number} */ count) => {
      const square = (sum(areas.slice(0, count)) / side) ** 2;
      return Math.max(...areas.slice(0, count).flatMap(area => [area / square, square / area]));
    };
    let count = 1;
    while (count < areas.length && worstRatio(count + 1) <= worstRatio(count)) count++;
    const strip = areas.splice(0, count);
    const thickness = sum(strip) / side;
    let offset = 0;
    for (const length of strip.map(area => area / thickness)) {
      boxes.push(isColumn
        ? { x, y: y + offset, width: thickness, height: length }
        : { x: x + offset, y, width: length, height: thickness });
      offset += length;
    }
    if (isColumn) x += thickness;
    else y += thickness;
  }
  return boxes;
}
