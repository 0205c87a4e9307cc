// A scan of partitions, in turn, up to the end that each had at its first request. The broker keeps no state between requests.

// A scan pauses after this time, until the user continues it.
const SCAN_MS_MAX = 30_000;

export class Scan {
  // `start` and `filters` are query parameters.
  constructor(partitions, start, filters) {
    this.pending = partitions.map((partition) => ({ partition, position: start }));
    this.filters = filters;
    this.scanned = 0;
    this.errors = [];
  }

  // Finds up to `limit` more records, and passes all of them to `report` after each request.
  async run(get, limit, signal, report) {
    const records = [];
    const deadline = Date.now() + SCAN_MS_MAX;
    while (this.pending.length > 0 && records.length < limit && Date.now() < deadline) {
      const { partition, position, end } = this.pending[0];
      try {
        const found = await get({ partition, ...position, ...this.filters, limit: limit - records.length });
        const [range] = found.partitions;
        records.push(...found.records);
        this.scanned += found.scanned;
        if (range.next < (end ?? range.end)) this.pending.push({ partition, position: { offset: range.next }, end: end ?? range.end });
      } catch (error) {
        signal.throwIfAborted();
        this.errors.push(`Partition ${partition}: ${error.message}`);
      }
      this.pending.shift();
      report(records);
    }
  }
}
