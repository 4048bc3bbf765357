//! Checks that the reference pages match the parameter table.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test that reads a document")]

use std::path::Path;

use quorate_cluster::config::reference_pages;

#[test]
fn the_documents_follow_the_table() {
    for (name, page) in reference_pages() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name);
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(&path, &page).unwrap();
        }
        let document = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(document == page, "docs/reference/{name} is out of date: run `make docs`");
    }
}
