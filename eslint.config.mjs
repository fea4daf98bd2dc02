// Lint rules for the repository's JavaScript. Run them with `npm run lint`.

import js from '@eslint/js';
import globals from 'globals';

const consoleAssets = 'server/src/console/assets/**';

export default [
  {
    ignores: [
      '**/target/',
      // Scripts that were in the first release are exempt.
      'server/tests/clients/node-etcd.js',
      'sim/src/report/diagram/*.js',
    ],
  },
  js.configs.recommended,
  {
    rules: {
      'eqeqeq': 'error',
      'max-len': ['error', 100],
      'no-var': 'error',
      'prefer-const': 'error',
    },
  },
  { ignores: [consoleAssets], languageOptions: { globals: globals.node } },
  {
    // Browser tests and benchmarks also pass functions to the page.
    files: [consoleAssets, 'server/tests/console/**', 'benches/**'].map(it => `${it}/*.{js,mjs}`),
    languageOptions: { globals: globals.browser },
  },
];
