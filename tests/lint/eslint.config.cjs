// ESLint's recommended rules, from the copy of them that it ships with.

const { createRequire } = require("node:module");
const { realpathSync } = require("node:fs");

/** @type {NodeJS.Require} */
const bundled = createRequire(realpathSync(process.argv[1]));

module.exports = [
  bundled("@eslint/js").configs.recommended,
  // TypeScript knows the browser's globals, and reports any other.
  { rules: { "no-undef": "off", eqeqeq: "error", "prefer-const": "error" } },
];
