#!/usr/bin/env node
// The released name of main.mjs.

import './main.mjs';
