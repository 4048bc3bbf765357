//! The read path. `read_index` queues linearizable reads until their read index is applied.

pub(crate) mod read_index;
