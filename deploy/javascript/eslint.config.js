import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";

export default defineConfig([
  { ignores: ["stele.mjs", "*.cjs"] },
  js.configs.recommended,
  {
    // The client must run in Node and in browsers.
    languageOptions: { globals: globals["shared-node-browser"] },
    rules: {
      "no-unused-vars": ["error", { ignoreRestSiblings: true }],
    },
  },
  {
    // The policy gets the time and random numbers as arguments, and imports only types.
    files: ["src/policy.js", "src/hedging.js"],
    rules: {
      "no-restricted-globals": ["error", "Date", ...Object.keys(globals["shared-node-browser"])],
      "no-restricted-imports": ["error", { patterns: ["*"] }],
      "no-restricted-properties": ["error", { object: "Math", property: "random" }],
    },
  },
]);
