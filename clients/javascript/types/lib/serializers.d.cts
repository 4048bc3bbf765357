export { json };
export type Serializer = {
    serialize(value: any): string | Buffer;
    deserialize(data: Buffer): any;
};
/** @typedef {{ serialize(value: any): string | Buffer, deserialize(data: Buffer): any }} Serializer The module `node:v8` is one. */
/** JSON, which the Python package can read. `undefined` becomes `null`. @type {Serializer} */
declare const json: Serializer;
