// Serialization of job data, results, progress and cached values.
"use strict";

/** @typedef {{ serialize(value: any): string | Buffer, deserialize(data: Buffer): any }} Serializer The module `node:v8` is one. */

/** JSON, which the Python package can read. `undefined` becomes `null`. @type {Serializer} */
const json = {
    serialize: (value) => JSON.stringify(value) ?? "null",
    deserialize: (data) => JSON.parse(data.toString()),
};

exports.json = json;
