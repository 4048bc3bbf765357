#!/usr/bin/env node
import { main } from "./lib/worker_command.cjs";

// The application's module has connections of its own, which would keep the process alive.
const status = await main(process.argv.slice(2));
process.stdout.write("", () => process.stderr.write("", () => process.exit(status)));
