//! Finds the items that are hidden from the documentation, but a part of the default build.

use std::path::Path;

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Field, ImplItemFn, ItemImpl, ItemMod, Meta};

/// The conditions under which the engine may have hidden items. `tools` implies `internal`.
const GATES: [&str; 2] = [r#"feature = "internal""#, r#"feature = "tools""#];

/// Returns the place of each `#[doc(hidden)]` that none of the [`GATES`] covers, in `file` and its
/// submodules. `children` is the directory that has the files of those.
pub fn ungated(file: &Path, children: &Path, text_of: &dyn Fn(&Path) -> String) -> Vec<String> {
    let mut search = Search::default();
    search.visit_file(&syn::parse_file(&text_of(file)).unwrap());

    let mut places = Vec::new();
    for line in search.lines {
        places.push(format!("{}:{line}", file.display()));
    }
    for name in search.modules {
        let directory = children.join(name);
        places.extend(ungated(
            &directory.with_extension("rs"),
            &directory,
            text_of,
        ));
    }
    places
}

/// Visits a file, except for its gated modules, `impl` blocks, methods and fields.
#[derive(Default)]
struct Search {
    /// The lines with `#[doc(hidden)]`.
    lines: Vec<usize>,
    /// The names of the submodules that have their own files.
    modules: Vec<String>,
}

impl Visit<'_> for Search {
    fn visit_attribute(&mut self, attribute: &Attribute) {
        if is_attribute(attribute, "doc", "hidden") {
            self.lines.push(attribute.span().start().line);
        }
    }

    fn visit_item_mod(&mut self, module: &ItemMod) {
        if is_gated(&module.attrs) {
            return;
        }

        if module.content.is_none() {
            self.modules.push(module.ident.to_string());
        }
        visit::visit_item_mod(self, module);
    }

    fn visit_item_impl(&mut self, block: &ItemImpl) {
        if !is_gated(&block.attrs) {
            visit::visit_item_impl(self, block);
        }
    }

    fn visit_impl_item_fn(&mut self, method: &ImplItemFn) {
        if !is_gated(&method.attrs) {
            visit::visit_impl_item_fn(self, method);
        }
    }

    fn visit_field(&mut self, field: &Field) {
        if !is_gated(&field.attrs) {
            visit::visit_field(self, field);
        }
    }
}

fn is_gated(attributes: &[Attribute]) -> bool {
    let is_gate = |attribute| {
        GATES
            .iter()
            .any(|gate| is_attribute(attribute, "cfg", gate))
    };
    attributes.iter().any(is_gate)
}

/// Returns whether `attribute` is `#[name(argument)]`.
fn is_attribute(attribute: &Attribute, name: &str, argument: &str) -> bool {
    let Meta::List(list) = &attribute.meta else {
        return false;
    };
    list.path.is_ident(name) && list.tokens.to_string() == argument
}
