//! What an entry of the log carries, and how it is carried out.
//!
//! | module | holds |
//! |---|---|
//! | [`batch`] | the bytes of an entry: commands, their time and seed |
//! | `apply` | carrying them out, in order |
//! | `stop` | or not: what meets a hold of a transaction over several shards, or strays to other shards |
//! | `serve`, `fetch` | then those that wait for what they have changed; leaving what is there to their own nodes |
//! | `tend` | what happens in work queues because its time has come |
//! | `jobs` | executing the commands of due jobs with CALL |
//! | `bench` | commands that need keys of several shards |
//! | `warm` | bringing what commands will need closer to the processor |
//! | `words` | what an entry says of transactions over shards, for who restores them |

pub mod batch;

pub(crate) mod apply;
pub(crate) mod bench;
pub(crate) mod fetch;
pub(crate) mod jobs;
pub(crate) mod serve;
pub(crate) mod stop;
pub(crate) mod tend;
pub(crate) mod warm;
pub(crate) mod words;
