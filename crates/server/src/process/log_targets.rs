//! Checks the names in `log-levels` against the modules of this binary. Modules move between releases, and a
//! name that matches none would have no effect.

/// The modules of Quorate and the crates of its libraries, one to a line. `build.rs` writes the list.
const MODULES: &str = include_str!(concat!(env!("OUT_DIR"), "/modules"));
/// The targets that are no modules.
const OTHER_TARGETS: [&str; 3] = ["quorate_audit", "quorate::script", "quorate::suppressed"];
const SUGGESTIONS_MAX: usize = 3;

/// A warning if `name` matches no target. Like the filter, it takes the name as a prefix. The modules of
/// libraries are not checked.
pub(super) fn warning(name: &str) -> Option<String> {
    let prefix = match name.split_once("::") {
        Some((library, _)) if !library.starts_with("quorate") => library,
        _ => name,
    };
    if MODULES.lines().chain(OTHER_TARGETS).any(|target| target.starts_with(prefix)) {
        return None;
    }
    let suffix = format!("::{}", name.rsplit("::").next().unwrap_or(name));
    let similar =
        Vec::from_iter(MODULES.lines().filter(|module| module.ends_with(&suffix)).take(SUGGESTIONS_MAX));
    let advice = match similar.is_empty() {
        true => "Each log line names its module".to_owned(),
        false => format!("Did you mean {}?", similar.join(" or ")),
    };
    Some(format!("log-levels: {name} matches no module of this version, so it has no effect. {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_without_a_module_get_a_warning() {
        let known = ["quorate", "quorate_rep", "quorate_replica::transport", "openraft::core", "hyper_util"];
        for name in known.into_iter().chain(OTHER_TARGETS).chain([module_path!().trim_end_matches("::tests")])
        {
            assert_eq!(warning(name), None);
        }
        for name in ["qourate_replica", "quorate-replica", "quorate_replica::nothing", "raft::core"] {
            assert!(warning(name).is_some_and(|text| text.contains(name)), "{name}");
        }
        assert!(warning("quorate_replica::consensus").unwrap().contains("quorate_replica::raft::consensus"));
    }
}
