//! Process-wide bug injection through an environment variable, for tests of real processes.

use std::sync::OnceLock;

use super::{ALL, Bug};

/// The environment variable that names the bug.
const VARIABLE: &str = "QUORATE_INJECT_BUG";

static INJECTED: OnceLock<Bug> = OnceLock::new();

/// The bug of the whole process.
pub(crate) fn injected() -> Option<Bug> {
    INJECTED.get().copied()
}

/// Permanently injects the bug named by `QUORATE_INJECT_BUG` in all threads. Returns a warning for the
/// operator if a bug is injected.
///
/// # Errors
/// If the name is unknown or the process already has a different bug, so that a test cannot wrongly assume
/// that its bug is active.
pub fn inject_from_environment() -> Result<Option<String>, String> {
    let Some(name) = std::env::var_os(VARIABLE) else { return Ok(None) };
    let bug = named(&name.to_string_lossy())?;
    if *INJECTED.get_or_init(|| bug) != bug {
        return Err(format!("{VARIABLE}: one bug at a time"));
    }
    Ok(Some(format!(
        "THIS NODE BREAKS ITS PROMISES: the bug {bug:?} is injected ({VARIABLE}), which a build for tests \
         allows. Do not give it data that you need"
    )))
}

fn named(name: &str) -> Result<Bug, String> {
    let found = ALL.iter().find(|bug| format!("{bug:?}") == name);
    found.copied().ok_or_else(|| format!("{VARIABLE}={name}: there is no such bug; there are {ALL:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bug_is_known_by_its_name_and_what_is_none_is_refused() {
        assert_eq!(named("VoteAfterRestart"), Ok(Bug::VoteAfterRestart));
        assert_eq!(ALL.iter().map(|bug| named(&format!("{bug:?}"))).filter(Result::is_ok).count(), ALL.len());
        for strange in ["", "voteafterrestart", "VoteAfterRestart,SkipFsync"] {
            assert!(named(strange).unwrap_err().contains("SkipFsync"), "the error lists the known bugs");
        }
    }
}
