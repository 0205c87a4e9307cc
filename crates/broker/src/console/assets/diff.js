// Compares two texts line by line.

// With more pairs of lines in the differing part, all of it is shown as replaced.
const PAIRS_MAX = 4_000_000;

/**
 * @param {string[]} before
 * @param {string[]} after
 * @returns {[string, string][]} Each line with its sign: "-", "+" or " ".
 */
export function compareLines(before, after) {
  const shorter = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shorter && before[head] === after[head]) head += 1;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail += 1;
  const [left, right] = [before, after].map((lines) => lines.slice(head, lines.length - tail));
  const middle = left.length * right.length > PAIRS_MAX ? [...signed("-", left), ...signed("+", right)] : align(left, right);
  return [...signed(" ", before.slice(0, head)), ...middle, ...signed(" ", before.slice(before.length - tail))];
}

/** @type {(sign: string, lines: string[]) => [string, string][]} */
const signed = (sign, lines) => lines.map((line) => [sign, line]);

/**
 * Follows a longest common subsequence.
 * @param {string[]} left
 * @param {string[]} right
 */
function align(left, right) {
  const common = Array.from({ length: left.length + 1 }, () => new Uint16Array(right.length + 1));
  for (let l = left.length - 1; l >= 0; l -= 1) {
    for (let r = right.length - 1; r >= 0; r -= 1) {
      common[l][r] = left[l] === right[r] ? common[l + 1][r + 1] + 1 : Math.max(common[l + 1][r], common[l][r + 1]);
    }
  }
  /** @type {[string, string][]} */
  const lines = [];
  let [l, r] = [0, 0];
  while (l < left.length && r < right.length) {
    const sign = left[l] === right[r] ? " " : common[l + 1][r] >= common[l][r + 1] ? "-" : "+";
    lines.push([sign, sign === "+" ? right[r] : left[l]]);
    if (sign !== "+") l += 1;
    if (sign !== "-") r += 1;
  }
  return [...lines, ...signed("-", left.slice(l)), ...signed("+", right.slice(r))];
}
