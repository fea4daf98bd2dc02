// Parses the Prometheus text format, and derives request rates and latency percentiles.

/** @typedef {{labels: Record<string, string>, value: number}} Sample */
/** @typedef {Map<number, number>} Histogram Cumulative counts by upper bound, in seconds. */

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

/** @param {Sample[]} buckets @returns {Histogram} */
export function histogram(buckets) {
  const counts = new Map();
  for (const { labels, value } of buckets) {
    const bound = labels.le === '+Inf' ? Infinity : Number(labels.le);
    counts.set(bound, (counts.get(bound) ?? 0) + value);
  }
  return counts;
}

/** Estimates the observations up to a limit. @param {Histogram} counts @param {number} limit */
function countUpTo(counts, limit) {
  let [lower, below] = [0, 0];
  for (const [bound, count] of counts) {
    if (limit === bound) return count;
    if (limit < bound) return below + (count - below) * (limit - lower) / (bound - lower);
    [lower, below] = [bound, count];
  }
  return below;
}

/**
 * Interpolates a quantile over histograms whose buckets may differ. NaN if they are empty.
 * @param {Histogram[]} histograms @param {number} fraction
 */
export function quantile(histograms, fraction) {
  /** @param {number} limit */
  const upTo = limit => histograms.reduce((sum, counts) => sum + countUpTo(counts, limit), 0);
  const rank = fraction * upTo(Infinity);
  if (!(rank > 0)) return NaN;
  const bounds = [0, ...histograms.flatMap(counts => [...counts.keys()])].sort((a, b) => a - b);
  const at = bounds.findIndex(bound => upTo(bound) >= rank);
  const [lower, upper] = [bounds[at - 1], bounds[at]];
  if (upper === Infinity) return lower;
  return lower + (upper - lower) * (rank - upTo(lower)) / (upTo(upper) - upTo(lower));
}

/** @param {Metrics} metrics @param {string} name */
const keyRequests = (metrics, name) => metrics.all(name)
  .filter(({ labels }) => !labels.grpc_service || labels.grpc_service === 'etcdserverpb.KV');

/**
 * Key requests per second and their latency in milliseconds, between two scrapes.
 * @param {Metrics} before @param {Metrics} after @param {number} seconds
 */
export function traffic(before, after, seconds) {
  const [v2, v3] = ['etcd_http_received_total', 'grpc_server_handled_total'].map(name => {
    const [old, current] = [before, after].map(metrics =>
      keyRequests(metrics, name).reduce((sum, sample) => sum + sample.value, 0));
    // Counters restart with the process.
    return current < old ? NaN : (current - old) / seconds;
  });
  const names = ['etcd_http_successful_duration_seconds', 'grpc_server_handling_seconds'];
  const histograms = Number.isNaN(v2 + v3) ? [] : names.map(name => {
    const [old, current] = [before, after].map(it => histogram(keyRequests(it, `${name}_bucket`)));
    return new Map([...current].map(([bound, count]) => [bound, count - (old.get(bound) ?? 0)]));
  });
  return { v2, v3, p50: quantile(histograms, 0.5) * 1000, p99: quantile(histograms, 0.99) * 1000 };
}
