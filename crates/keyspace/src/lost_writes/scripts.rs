//! The Lua scripts of a lost-writes file and of its replay. Each file in `lua` describes its arguments.
//!
//! Released files contain these scripts, and `infer` and `retries` recognize them by their bytes. So only the
//! comments and the layout of a Lua file may change, which [`quorate_script::embed`] removes.
//!
//! A *condition* returns true, false for a conflict, an error, or 0 to skip its write without an error.

use quorate_script::embed_lua;

/// Notes that an addition was skipped.
pub(super) const SKIP: &[u8] = embed_lua!(OneLine, "lua/skip_addition.lua");
/// The condition that not all of some additions were skipped.
pub(super) const HAS_ANY: &[u8] = embed_lua!(OneLine, "lua/has_any_addition.lua");
/// The condition that a command returns 0.
pub(super) const LACKS: &[u8] = embed_lua!(OneLine, "lua/lacks.lua");
/// The condition that a command finds something.
pub(super) const HAS: &[u8] = embed_lua!(OneLine, "lua/expired.lua", "lua/has.lua");
/// The condition that a filter passes its checks.
pub(super) const PASSES_CHECKS: &[u8] =
    embed_lua!(OneLine, "lua/expired.lua", "lua/checks.lua", "lua/passes_checks.lua");
/// The condition that a string is unchanged.
pub(super) const EQUALS: &[u8] = embed_lua!(OneLine, "lua/expired.lua", "lua/equals.lua");
/// The condition that the target has not processed a job.
pub(super) const IS_OPEN: &[u8] = embed_lua!(OneLine, "lua/stream_prelude.lua", "lua/is_open.lua");
/// The condition that a consumer group has not moved.
pub(super) const IS_AT: &[u8] = embed_lua!(OneLine, "lua/stream_prelude.lua", "lua/is_at.lua");
/// The condition that a stream has an entry.
pub(super) const HAS_ENTRY: &[u8] = embed_lua!(OneLine, "lua/has_entry.lua");
/// The condition that a client has not retried its ONCE request.
pub(super) const IS_NEW_REQUEST: &[u8] = embed_lua!(OneLine, "lua/is_new_request.lua");
/// Ends the script of a write with conditions.
pub(super) const RUN_STEPS: &[u8] = embed_lua!(OneLine, "lua/run_steps.lua");
/// Reports that the commands for a retried request do not fit its script.
pub(super) const REPORT_TOO_LARGE: &[u8] = embed_lua!(OneLine, "lua/report_too_large.lua");
/// Continues [`RUN_STEPS`] after a space, and reports that a retry may have run too.
pub(super) const REPORT_UNKNOWN: &[u8] = embed_lua!(OneLine, "lua/report_unknown.lua");
/// Reports that an earlier replay has applied a request.
pub(super) const REPORT_REPEATED: &[u8] = embed_lua!(OneLine, "lua/report_repeated.lua");
/// Executes a command without bringing back an expired key.
pub(super) const KEEP_TTL: &[u8] = embed_lua!(OneLine, "lua/keep_ttl.lua");
/// Restores a key that has expired.
pub(super) const REVIVE: &[u8] = embed_lua!(OneLine, "lua/revive.lua");
/// Keeps a key from expiring during the replay.
pub(super) const SUSPEND_TTL: &[u8] = embed_lua!(OneLine, "lua/suspend_ttl.lua");
/// Ends [`SUSPEND_TTL`].
pub(super) const RESUME_TTL: &[u8] = embed_lua!(OneLine, "lua/resume_ttl.lua");
/// Ends [`SUSPEND_TTL`] in the database that the last argument names.
pub(super) const RESUME_TTL_IN_DB: &[u8] = embed_lua!(OneLine, "lua/select.lua", "lua/resume_ttl.lua");
/// Takes back an extended TTL in the database that the last argument names.
pub(super) const SHORTEN_TTL_IN_DB: &[u8] = embed_lua!(OneLine, "lua/select.lua", "lua/shorten_ttl.lua");
/// Deletes a key that has the evicted value.
pub(super) const EVICT: &[u8] = embed_lua!(OneLine, "lua/evict.lua");
/// Removes the members that still have their scores.
pub(super) const REMOVE_SCORED: &[u8] = embed_lua!(OneLine, "lua/remove_scored.lua");
/// Keeps a lock held.
pub(super) const HOLD: &[u8] = embed_lua!(OneLine, "lua/hold_lock.lua");
/// Executes a command on a JSON document or a filter.
pub(super) const EXECUTE: &[u8] = embed_lua!(OneLine, "lua/execute.lua", "lua/execute_with_ttl.lua");
/// Repeats the net change of a queue below cluster version 8.
pub(super) const REPLACE_OR_MERGE: &[u8] = embed_lua!(OneLine, "lua/replace_or_merge.lua");
/// Repeats the net change of a queue without its skipped jobs.
pub(super) const MERGE_UNLESS_SKIPPED: &[u8] = embed_lua!(OneLine, "lua/merge_unless_skipped.lua");
/// Begins the scripts on streams. A space follows it.
pub(super) const STREAM_PRELUDE: &[u8] = embed_lua!(OneLine, "lua/stream_prelude.lua");
/// Adds a stream entry.
pub(super) const ADD_TO_STREAM: &[u8] = embed_lua!(OneLine, "lua/stream_prelude.lua", "lua/add_entry.lua");
/// Moves a consumer group.
pub(super) const MOVE_GROUP: &[u8] = embed_lua!(OneLine, "lua/stream_prelude.lua", "lua/move_group.lua");
/// Makes a stream entry pending.
pub(super) const CLAIM_ENTRY: &[u8] = embed_lua!(OneLine, "lua/stream_prelude.lua", "lua/claim_entry.lua");
/// Sets the last ID of a stream.
pub(super) const SET_LAST_ID: &[u8] = embed_lua!(OneLine, "lua/stream_prelude.lua", "lua/set_last_id.lua");
/// Creates a consumer group.
pub(super) const CREATE_GROUP: &[u8] = embed_lua!(OneLine, "lua/create_group.lua");
/// Stores what a replay has left in a key. The file is sent as it is, so even its comments must stay.
pub(super) const STAMP: &[u8] = include_bytes!("lua/stamp.lua");

#[cfg(test)]
pub(crate) mod tests {
    use quorate_data::level;
    use quorate_script::{Code, Scripts, Sha};

    use super::*;
    use crate::psync::member_ttl::IF_KNOWN;

    /// Each script with the start of its SHA-1.
    const PINNED: &[(&[u8], &str)] = &[
        (SKIP, "afb4c2d6b1be0fb5"),
        (HAS_ANY, "58e0b9425ef68339"),
        (LACKS, "b9dbdde30207ad11"),
        (HAS, "315967cd2706d55f"),
        (PASSES_CHECKS, "e36f6678405a3a17"),
        (EQUALS, "02b7a1cc1f891577"),
        (IS_OPEN, "74b661f40e617b2b"),
        (IS_AT, "7de30f1c48b5483e"),
        (HAS_ENTRY, "177a2a760f4ff71a"),
        (IS_NEW_REQUEST, "c541d2768f665cd0"),
        (RUN_STEPS, "d7d041a846e5d279"),
        (REPORT_TOO_LARGE, "525aa28f5fa3df5c"),
        (REPORT_UNKNOWN, "e7890b41931383a8"),
        (REPORT_REPEATED, "bed5b035b79f07c2"),
        (KEEP_TTL, "b4e60630bdac7595"),
        (REVIVE, "76b63cfd39ff4182"),
        (SUSPEND_TTL, "01df0413818cd372"),
        (RESUME_TTL, "4a83d750e071a6cb"),
        (RESUME_TTL_IN_DB, "a8f1875451d51214"),
        (SHORTEN_TTL_IN_DB, "62dfd3252a90c25e"),
        (EVICT, "4a826490fd144b85"),
        (REMOVE_SCORED, "931434a8aad9741a"),
        (HOLD, "2305f6c8cd8c5b8b"),
        (EXECUTE, "ca88d174aa4f73fb"),
        (REPLACE_OR_MERGE, "f0e1c31ec99e5709"),
        (MERGE_UNLESS_SKIPPED, "98087885ff872c91"),
        (STREAM_PRELUDE, "050c7ad8d65ba51a"),
        (ADD_TO_STREAM, "b12bc4761d361aa5"),
        (MOVE_GROUP, "5214596318e387a7"),
        (CLAIM_ENTRY, "7078e95c90d88c3b"),
        (SET_LAST_ID, "ff55011aae760d2e"),
        (CREATE_GROUP, "948af23d2aa15375"),
        (STAMP, "442dbadd0edfbae3"),
        (IF_KNOWN, "e68002fbceb5a53c"),
    ];

    pub(crate) fn assert_pinned(scripts: &[(&[u8], &str)]) {
        for (script, digest) in scripts {
            assert_eq!(&Sha::of(script).to_string()[..16], *digest, "{}", script.escape_ascii());
        }
    }

    pub(crate) fn assert_compiles(text: &[u8]) {
        let mut interpreter = Scripts::default().take_interpreter(level::behaviour(level::NEWEST));
        let code = Code { sha: Sha::of(text), text, is_library: false };
        assert_eq!(interpreter.compile(&code, 64 << 20), Ok(()), "{}", text.escape_ascii());
    }

    #[test]
    fn scripts_keep_their_released_bytes() {
        assert_pinned(PINNED);
    }

    #[test]
    fn scripts_compile() {
        for (script, _) in PINNED {
            match *script {
                REPORT_UNKNOWN => assert_compiles(&[RUN_STEPS, b" ", REPORT_UNKNOWN].concat()),
                script => assert_compiles(script),
            }
        }
    }
}
