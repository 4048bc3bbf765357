//! The rules of cluster version 7 for folding an effect. They are frozen, because replicas must agree on the
//! result of the entries of that version.
//!
//! A removal leaves no mark, a write of a member does not conflict with an earlier whole value, and a write
//! whose key a concurrent TTL has ended is not listed for that.

use super::{Findings, Judge, replaces_before_run};
use crate::state::regions::marks::Marks;
use crate::state::regions::run::{Stored, fits};

impl Judge<'_> {
    /// Lists the earlier writes that the effect replaces or shortens, and removes the replaced marks.
    pub(super) fn before_run_v7(
        &mut self,
        base: Option<&Stored>,
        marks: &mut Option<Box<Marks>>,
    ) -> Findings {
        let mut dropped = None;
        match (base, marks) {
            (Some(Stored { value, .. }), Some(marks)) if fits(self.op, value) => {
                if replaces_before_run(self.op) {
                    dropped = self.replace_marks(marks, Some(value));
                }
                self.list_shortened(marks);
            }
            (Some(_), _) => {}
            (None, marks) => dropped = marks.take().and_then(|marks| marks.members),
        }

        Findings { created_in: 0, marks_removal: false, is_too_late: false, dropped }
    }
}
