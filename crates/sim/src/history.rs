//! Re-exports the client history checkers of `quorate-checkers`, which `quorate torture` also uses.

pub use quorate_checkers::{Action, CounterOp, Op, check_counter, check_register, has_order};
