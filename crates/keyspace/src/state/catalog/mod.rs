//! Settings, users and index definitions.
//!
//! | module | contents |
//! |---|---|
//! | `renames` | the tables of `rename-command` |
//! | `search_indexes` | the definitions and aliases of search indexes |
//! | `settings` | the parsed replicated settings |
//! | `users` | ACL users |

pub mod renames;
pub(crate) mod search_indexes;
pub(crate) mod settings;
pub(crate) mod users;
