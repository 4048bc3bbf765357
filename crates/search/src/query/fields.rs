//! Resolves the names of fields, and refuses the conditions that cannot test their field.

use std::rc::Rc;

use quorate_data::error::CommandError;
use quorate_data::index_definition::{Field, FieldKind};

use super::parser::Parser;
use crate::Result;
use crate::arguments::shown;

fn type_name(kind: &FieldKind) -> &'static str {
    match kind {
        FieldKind::Text { .. } => "TEXT",
        FieldKind::Tag { .. } => "TAG",
        FieldKind::Numeric => "NUMERIC",
        FieldKind::Geo => "GEO",
        FieldKind::Vector(_) => "VECTOR",
    }
}

impl<'a> Parser<'a> {
    /// The field with this name, and its position.
    pub(super) fn any_field(&self, name: &[u8]) -> Option<(usize, &'a Field)> {
        let (_, position) = self.names[self.names.binary_search_by(|(other, _)| (*other).cmp(name)).ok()?];
        Some((position, &self.schema.definition.fields[position]))
    }

    /// The same, if the field is indexed.
    pub(super) fn field(&self, name: &[u8]) -> Option<(usize, &'a Field)> {
        self.any_field(name).filter(|(_, field)| field.is_indexed)
    }

    /// The field for a condition on the type `wanted`. `None` if the condition matches nothing.
    ///
    /// As in Redis 8, an unknown field or another type is an error from dialect 2 on. A negation of nothing
    /// would match every document, and libraries delete by such filters. So it is an error in every dialect,
    /// and also for a field with `NOINDEX`.
    pub(super) fn field_of_type(
        &self,
        name: &[u8],
        wanted: &str,
        is_negated: bool,
    ) -> Result<Option<(usize, &'a Field)>> {
        let is_strict = is_negated || !self.is_dialect_1();
        let (is_error, text) = match self.any_field(name) {
            None => (is_strict, format!("Unknown field `{}`", shown(name))),
            Some((_, Field { kind, .. })) if type_name(kind) != wanted => (
                is_strict,
                format!("ERR `{}` is a {} field, not a {wanted} field", shown(name), type_name(kind)),
            ),
            Some((_, field)) if !field.is_indexed => (
                is_negated,
                format!("ERR `{}` has NOINDEX, so a negation would match every document", shown(name)),
            ),
            found => return Ok(found),
        };
        if is_error { Err(CommandError::new(text)) } else { Ok(None) }
    }

    pub(super) fn check_text_fields(&self, names: &[impl AsRef<[u8]>], is_negated: bool) -> Result {
        names.iter().try_for_each(|name| self.field_of_type(name.as_ref(), "TEXT", is_negated).map(drop))
    }

    /// Those of these fields in which words may be searched.
    pub(super) fn text_fields_named(&self, names: &[impl AsRef<[u8]>]) -> Rc<[usize]> {
        let mut fields = Vec::from_iter(names.iter().filter_map(|name| Some(self.field(name.as_ref())?.0)));
        fields.retain(|field| self.text_fields.binary_search(field).is_ok());
        fields.sort_unstable();
        fields.dedup();
        fields.into()
    }
}
