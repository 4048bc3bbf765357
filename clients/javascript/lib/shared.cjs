// State that the callers of one client share while they wait for the same key. Not part of the public interface.
"use strict";

/** Returns a function that gives each client a map of its own. @template T @returns {(db: object) => Map<string, T>} */
function mapPerClient() {
    const maps = new WeakMap();
    return (db) => maps.get(db) ?? maps.set(db, new Map()).get(db);
}

exports.mapPerClient = mapPerClient;
