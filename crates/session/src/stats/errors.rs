//! INFO errorstats: counts error replies by kind, which is their first word.

use std::collections::BTreeMap;

/// The maximum number of kinds. Scripts can raise arbitrary errors, so beyond this the statistics are
/// disabled.
const KINDS_MAX: usize = 128;
/// An error with a longer first word counts as `ERR`.
const KIND_BYTES_MAX: usize = 32;
/// What is shown instead of the kinds when there were too many.
const DISABLED: &str = "ERRORSTATS_DISABLED";

/// The number of error replies of each kind.
#[derive(Debug, Default)]
pub(crate) struct Errors {
    kinds: BTreeMap<String, u64>,
    is_disabled: bool,
}

/// Whether a parser of INFO may take the character for the end of a field name or of a line.
fn breaks_info(c: char) -> bool {
    matches!(c, '#' | ':') || c.is_control() || c.is_whitespace()
}

impl Errors {
    /// Counts an error by its text.
    pub(crate) fn count(&mut self, text: &[u8]) {
        if self.is_disabled {
            return;
        }
        let head = &text[..text.len().min(KIND_BYTES_MAX)];
        let word = head.iter().position(|byte| *byte == b' ').map(|end| &text[..end]);
        let kind = String::from_utf8_lossy(word.filter(|word| !word.is_empty()).unwrap_or(b"ERR"));
        // Replaced before counting: two kinds that INFO shows alike must share one line.
        let kind = if kind.contains(breaks_info) { kind.replace(breaks_info, "_").into() } else { kind };
        if let Some(count) = self.kinds.get_mut(&*kind) {
            *count += 1;
        } else if self.kinds.len() < KINDS_MAX {
            self.kinds.insert(kind.into_owned(), 1);
        } else {
            self.kinds = BTreeMap::from([(DISABLED.to_owned(), 1)]);
            self.is_disabled = true;
            tracing::warn!(
                "too many distinct error prefixes: INFO errorstats is disabled until CONFIG RESETSTAT"
            );
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.kinds.iter().map(|(kind, count)| (kind.as_str(), *count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(errors: &Errors) -> Vec<(&str, u64)> {
        errors.iter().collect()
    }

    #[test]
    fn the_first_word_is_the_kind() {
        let mut errors = Errors::default();
        for text in ["ERR syntax error", "WRONGTYPE no", "ERR other", "word", " blank", "WRONGTYPE"] {
            errors.count(text.as_bytes());
        }
        errors.count(&[b'x'; 100]);
        assert_eq!(shown(&errors), [("ERR", 6), ("WRONGTYPE", 1)]);
    }

    #[test]
    fn too_many_kinds_leave_none() {
        let mut errors = Errors::default();
        (0..KINDS_MAX).for_each(|n| errors.count(format!("KIND{n} text").as_bytes()));
        assert_eq!(shown(&errors).len(), KINDS_MAX);
        errors.count(b"KIND0 again");
        assert_eq!(shown(&errors).len(), KINDS_MAX);
        errors.count(b"MORE text");
        errors.count(b"KIND0 text");
        assert_eq!(shown(&errors), [(DISABLED, 1)]);
    }
}
