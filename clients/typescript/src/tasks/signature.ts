// How many arguments a function takes, read from its source, because `length` stops at the first default.
//
// Invariant: the count is never too low, or a worker would refuse jobs that it can run.

/** Functions that can read arguments which they do not name. Bound functions and proxies print as native. */
const OPAQUE = /\barguments\b|\beval\b|\[native code\]/;
/** An arrow function has no `arguments` of its own. */
const ARROW = /^(async\s*)?\(/;
const ARROW_WITHOUT_PARENTHESES = /^(async\s+)?[\w$]+\s*=>/;
/** The keywords and the name before the parameters. */
const HEAD = /^[\w$\s]*\(/;
/** A comment, a string, `...`, or any other visible character. */
const TOKEN = /\/\/.*|\/\*[^]*?\*\/|"(?:\\[^]|[^"\\])*"|'(?:\\[^]|[^'\\])*'|\.\.\.|\S/g;

/** The number of parameters, including those with a default. Infinity if it is unlimited or unknown. */
export function parameterCount(run: (...args: never) => unknown): number {
  const source = Function.prototype.toString.call(run);
  if (ARROW_WITHOUT_PARENTHESES.test(source)) return 1;
  if (!ARROW.test(source) && OPAQUE.test(source)) return Infinity;
  if (!HEAD.test(source)) return Infinity;

  let count = 0;
  let depth = 0;
  let previous = ",";
  for (const [token] of source.replace(HEAD, "").matchAll(TOKEN)) {
    if (token.startsWith("//") || token.startsWith("/*")) continue;
    // Only a parser can find the end of a regular expression or a template.
    if (token === "/" || token === "`") return Infinity;
    if (depth === 0) {
      if (token === ")") return count;
      if (token === "...") return Infinity;
      if (previous === ",") count += 1;
    }
    if ("([{".includes(token)) depth += 1;
    if (")]}".includes(token)) depth -= 1;
    previous = token;
  }
  return Infinity;
}
