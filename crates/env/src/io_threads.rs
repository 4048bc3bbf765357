//! The interface to a node's I/O threads: additional event loops that serve client connections.

use crate::net::LocalBoxFuture;

/// Creates a task on the thread that will run it.
pub type IoTask = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// The I/O threads of a node, and the policy that places connections on them. It belongs to the main thread.
pub trait IoThreads {
    /// The thread that a connection of the main thread should move to, if any. That thread is running.
    ///
    /// `streak` counts the connection's latest pipelines that an I/O thread could have served. `clients` is
    /// the number of all connections.
    fn destination(&self, streak: u32, clients: usize) -> Option<usize>;

    /// Whether a connection should return from `thread`, which has served `pipelines` of its pipelines.
    fn should_return(&self, thread: usize, pipelines: u32, clients: usize) -> bool;

    /// Runs the task of one connection on a thread that [`Self::destination`] has returned.
    fn spawn(&self, thread: usize, task: IoTask);
}
