// Parses the Prometheus text format.

/** @typedef {{labels: Record<string, string>, value: number}} Sample */

export class Metrics {
  /** @type {Map<string, Sample[]>} */
  #samples = new Map();

  /** @param {string} text */
  constructor(text) {
    for (const [, name, labels = '', value] of text.matchAll(/^(\w+)(?:\{(.*)\})? (\S+)$/gm)) {
      const pairs = [...labels.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g)].map(it => it.slice(1));
      if (!this.#samples.has(name)) this.#samples.set(name, []);
      this.all(name).push({ labels: Object.fromEntries(pairs), value: Number(value) });
    }
  }

  /** @param {string} name */
  all(name) {
    return this.#samples.get(name) ?? [];
  }

  /** @param {string} name @param {Record<string, string>} labels */
  value(name, labels = {}) {
    const wanted = Object.entries(labels);
    return this.all(name).find(it => wanted.every(([key, text]) => it.labels[key] === text))?.value;
  }
}
