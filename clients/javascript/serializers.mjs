// Serialization of job data, results, progress and cached values.

/** @typedef {{ serialize(value: any): string | Buffer, deserialize(data: Buffer): any }} Serializer The module `node:v8` is one. */

/** JSON, which the Python package can read. `undefined` becomes `null`. @type {Serializer} */
export const json = {
    serialize: (value) => JSON.stringify(value) ?? "null",
    deserialize: (data) => JSON.parse(data.toString()),
};
