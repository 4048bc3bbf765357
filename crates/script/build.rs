//! Builds Lua 5.1.5 with the additions for the sandbox. See `lua/README.md`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a build script is not part of a node"
)]

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use diffy::patch_set::{FileOperation, ParseOptions, PatchSet};
// The dependency makes Cargo download the source of Lua.
use lua_src as _;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The version that `Cargo.toml` pins.
const LUA_SRC_VERSION: &str = "551.1.1";
const ADDITIONS: &str = "lua";

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed={ADDITIONS}");
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);

    // An earlier build may have left files that no longer exist.
    let source = out_dir.join("lua");
    if source.exists() {
        fs::remove_dir_all(&source)?;
    }
    copy_c_files(&find_lua_src(&out_dir)?.join("lua-5.1.5"), &source)?;
    copy_c_files(Path::new(ADDITIONS), &source)?;
    apply_patch(&fs::read_to_string(Path::new(ADDITIONS).join("sandbox.patch"))?, &source)?;

    compile(&source)
}

/// The directory of the crate `lua-src`. Cargo has downloaded it as a build dependency, but the crate does
/// not export its path.
///
/// Cargo reports the path for a package that depends on nothing else. The metadata of this workspace would
/// also need the dev-dependencies, which `cargo install` does not download.
fn find_lua_src(out_dir: &Path) -> Result<PathBuf> {
    let manifest = out_dir.join("Cargo.toml");
    let package = format!(
        "[workspace]\n\
         [package]\n\
         name = 'find-lua-src'\n\
         edition = '2024'\n\
         [lib]\n\
         path = 'lib.rs'\n\
         [dependencies]\n\
         lua-src = '={LUA_SRC_VERSION}'\n"
    );
    fs::write(&manifest, package)?;

    let output = Command::new(env::var("CARGO")?)
        .args(["metadata", "--offline", "--format-version=1", "--filter-platform", &env::var("HOST")?])
        .arg("--manifest-path")
        .arg(&manifest)
        .output()?;
    if !output.status.success() {
        return Err(format!("cannot find lua-src: {}", String::from_utf8_lossy(&output.stderr)).into());
    }

    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let lua_src = packages.find(|package| package["name"] == "lua-src").ok_or("cargo lists no lua-src")?;
    let manifest = lua_src["manifest_path"].as_str().ok_or("lua-src has no manifest")?;
    Ok(Path::new(manifest).with_file_name(""))
}

/// Copies the contents only, because the files of a crate may be read-only.
fn copy_c_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "c" || extension == "h") {
            fs::write(to.join(entry.file_name()), fs::read(entry.path())?)?;
        }
    }
    Ok(())
}

fn apply_patch(patch: &str, source: &Path) -> Result<()> {
    for change in PatchSet::parse(patch, ParseOptions::unidiff()) {
        let change = change?;
        let FileOperation::Modify { original, .. } = change.operation().strip_prefix(1) else {
            return Err("the patch may only modify files".into());
        };
        let hunks = change.patch().as_text().ok_or("the patch is not text")?;

        let path = source.join(&*original);
        let patched = diffy::apply(&fs::read_to_string(&path)?, hunks)
            .map_err(|error| format!("cannot patch {original}: {error}"))?;
        fs::write(path, patched)?;
    }
    Ok(())
}

fn compile(source: &Path) -> Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(source)? {
        files.push(entry?.path());
    }
    files.retain(|path| path.extension().is_some_and(|extension| extension == "c"));
    // The order of a directory would make the binary differ between builds.
    files.sort();

    cc::Build::new()
        .files(files)
        .include(source)
        .define("LUA_USE_LINUX", None)
        .flag_if_supported("-fno-common")
        .warnings(false)
        // The linker reads `mlua` after this library, and would have skipped the functions that only `mlua`
        // calls.
        .link_lib_modifier("+whole-archive")
        .try_compile("lua5.1")?;
    Ok(())
}
