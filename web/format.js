// Formats numbers, sizes and times for display.
//
// Ages are computed by the server's clock, which may differ from the browser's.

let clockSkew = 0;

/** Records the server's current time, to correct for clock skew. */
export function syncClock(timestamp) {
  clockSkew = Date.parse(timestamp) - Date.now();
}

/** How long ago, by the server's clock, in milliseconds. */
export const since = (timestamp) => Math.max(0, Date.now() + clockSkew - Date.parse(timestamp));

export const until = (timestamp) => Math.max(0, Date.parse(timestamp) - Date.now() - clockSkew);

const integer = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const oneDecimal = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

export const count = (number) => integer.format(number);

/** `1 message`, `2 messages`. */
export const plural = (number, noun) => `${count(number)} ${noun}${Number(number) === 1 ? "" : "s"}`;

export const rate = (perSecond) => (perSecond < 10 ? oneDecimal : integer).format(perSecond);

const abbreviated = new Intl.NumberFormat("en", { notation: "compact" });

/** `300`, `4K`, `2M`. */
export const compact = (number) => abbreviated.format(number);

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let [value, unit] = [Number(bytes), 0];
  while (value >= 1024 && unit < units.length - 1) [value, unit] = [value / 1024, unit + 1];
  return `${(value < 10 ? oneDecimal : integer).format(value)} ${units[unit]}`;
}

/** Two units at most: `45 s`, `12 min`, `3 h 5 min`, `2 d`. */
export function duration(milliseconds) {
  const seconds = Math.floor(milliseconds / 1000);
  if (seconds < 60)
    return milliseconds % 1000 && seconds < 10
      ? `${oneDecimal.format(milliseconds / 1000)} s`
      : `${seconds} s`;
  const steps = [
    [86_400, "d"],
    [3600, "h"],
    [60, "min"],
    [1, "s"],
  ];
  const first = steps.findIndex(([length]) => seconds >= length);
  const parts = steps.slice(first, first + 2).map(([length, unit], index) => {
    const above = index === 0 ? Infinity : steps[first][0];
    return [Math.floor((seconds % above) / length), unit];
  });
  // Omit a zero second unit, and the seconds from 10 minutes on.
  if (parts[1] && (parts[1][0] === 0 || (parts[0][1] === "min" && parts[0][0] >= 10))) parts.pop();
  return parts.map(([number, unit]) => `${number} ${unit}`).join(" ");
}

/** An age, in whole seconds. */
export const age = (milliseconds) => duration(Math.floor(milliseconds / 1000) * 1000);

/** Converts a protobuf JSON duration, such as `"1.5s"`, to milliseconds. */
export const milliseconds = (text) => Math.round(Number.parseFloat(text ?? "0") * 1000);

export const dateTime = (timestamp) =>
  new Date(timestamp).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });

export const timeOfDay = (timestamp) => new Date(timestamp).toLocaleTimeString();

/** Untrusted text for one line. Control and format characters could reverse or break the line. */
export const oneLine = (text) => text.replace(/\s+/g, " ").replace(/[\p{Cc}\p{Cf}]/gu, "·");

/** An ID for a list. A long one loses its middle, because IDs tend to differ at one of their ends. */
export function shortId(id) {
  const characters = [...oneLine(id)];
  if (characters.length > 28) characters.splice(16, characters.length - 24, "…");
  return characters.join("");
}

/** An enum value without its prefix. JSON has a number for a value that only a newer leader knows. */
export const enumName = (value, prefix) =>
  typeof value === "number" ? "UNKNOWN" : (value ?? "").replace(prefix, "");
