//! Parses a source file into its modules, with the names they define, import and use. Unit tests
//! are ignored.

use std::collections::BTreeSet;

use proc_macro2::{Span, TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, ImplItem, Item, Meta, UseTree};

/// A path as written, and its line.
#[derive(PartialEq)]
pub struct Name {
    pub path: Vec<String>,
    pub line: usize,
}

/// `use path as name;`, or `use path::*;` without a name.
pub struct Import {
    pub name: Option<String>,
    pub target: Name,
}

/// A module: a whole file, or the block of `mod name { .. }`.
#[derive(Default)]
pub struct Source {
    /// The items defined here.
    pub items: BTreeSet<String>,
    pub imports: Vec<Import>,
    /// Paths in the code, also within macro calls.
    pub names: Vec<Name>,
    pub blocks: Vec<(String, Source)>,
    /// `mod name;`, with the path of its `#[path]` attribute.
    pub files: Vec<(String, Option<String>)>,
}

pub fn read(text: &str) -> syn::Result<Source> {
    let mut source = Source::default();
    source.visit_file(&syn::parse_file(text)?);
    Ok(source)
}

impl Source {
    fn add_use(&mut self, prefix: &[String], tree: &UseTree) {
        let with = |name: String| [prefix, &[name]].concat();
        match tree {
            UseTree::Path(part) => self.add_use(&with(part.ident.to_string()), &part.tree),
            UseTree::Group(group) => {
                let trees = group.items.iter();
                trees.for_each(|tree| self.add_use(prefix, tree));
            }
            UseTree::Glob(glob) => self.add_import(None, prefix.to_vec(), glob.star_token.spans[0]),
            UseTree::Rename(part) => {
                let name = Some(part.rename.to_string());
                self.add_import(name, with(part.ident.to_string()), part.ident.span());
            }
            UseTree::Name(part) if part.ident == "self" => {
                self.add_import(prefix.last().cloned(), prefix.to_vec(), part.ident.span());
            }
            UseTree::Name(part) => {
                let name = part.ident.to_string();
                self.add_import(Some(name.clone()), with(name), part.ident.span());
            }
        }
    }

    fn add_import(&mut self, name: Option<String>, path: Vec<String>, at: Span) {
        let line = at.start().line;
        let target = Name { path, line };
        self.imports.push(Import { name, target });
    }

    /// Adds the paths among the tokens of a macro call, which `syn` does not parse. An identifier
    /// continues the current path if two colons precede it, and otherwise begins a new one.
    fn add_tokens(&mut self, tokens: TokenStream) {
        let mut path = Vec::new();
        let mut colons = 0;
        let mut line = 0;
        for token in tokens {
            match token {
                TokenTree::Ident(ident) => {
                    if colons != 2 {
                        self.add_name(std::mem::take(&mut path), line);
                        line = ident.span().start().line;
                    }
                    path.push(ident.to_string());
                    colons = 0;
                }
                TokenTree::Punct(punct) if punct.as_char() == ':' => colons += 1,
                TokenTree::Group(group) => {
                    self.add_tokens(group.stream());
                    colons = 0;
                }
                _ => colons = 0,
            }
        }
        self.add_name(path, line);
    }

    fn add_name(&mut self, path: Vec<String>, line: usize) {
        if !path.is_empty() {
            self.names.push(Name { path, line });
        }
    }
}

impl Visit<'_> for Source {
    fn visit_item(&mut self, item: &Item) {
        let (attributes, name) = parts(item);
        if attributes.iter().any(is_test) {
            return;
        }
        self.items.extend(name.map(ToString::to_string));
        visit::visit_item(self, item);
    }

    fn visit_impl_item(&mut self, item: &ImplItem) {
        if !matches!(item, ImplItem::Fn(function) if function.attrs.iter().any(is_test)) {
            visit::visit_impl_item(self, item);
        }
    }

    fn visit_item_mod(&mut self, module: &syn::ItemMod) {
        let name = module.ident.to_string();
        let Some((_, items)) = &module.content else {
            return self.files.push((name, path_attribute(&module.attrs)));
        };
        let mut block = Source::default();
        items.iter().for_each(|item| block.visit_item(item));
        self.blocks.push((name, block));
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.add_use(&[], &item.tree);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.names.push(name_of(path));
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.visit_path(&call.path);
        self.add_tokens(call.tokens.clone());
    }

    // Neither `#[path]` nor `pub(in path)` is an import.
    fn visit_attribute(&mut self, _: &Attribute) {}
    fn visit_visibility(&mut self, _: &syn::Visibility) {}
}

fn name_of(path: &syn::Path) -> Name {
    let segments = path.segments.iter();
    let line = path.segments[0].ident.span().start().line;
    Name {
        path: segments.map(|part| part.ident.to_string()).collect(),
        line,
    }
}

/// Returns the attributes of an item, and the name that it defines. Modules and imports are
/// recorded separately, so they have no name here.
fn parts(item: &Item) -> (&[Attribute], Option<&syn::Ident>) {
    match item {
        Item::Const(item) => (&item.attrs, Some(&item.ident)),
        Item::Enum(item) => (&item.attrs, Some(&item.ident)),
        Item::Fn(item) => (&item.attrs, Some(&item.sig.ident)),
        Item::Impl(item) => (&item.attrs, None),
        Item::Macro(item) => (&item.attrs, item.ident.as_ref()),
        Item::Mod(item) => (&item.attrs, None),
        Item::Static(item) => (&item.attrs, Some(&item.ident)),
        Item::Struct(item) => (&item.attrs, Some(&item.ident)),
        Item::Trait(item) => (&item.attrs, Some(&item.ident)),
        Item::Type(item) => (&item.attrs, Some(&item.ident)),
        Item::Use(item) => (&item.attrs, None),
        _ => (&[], None),
    }
}

/// Returns whether an attribute is like `#[cfg(test)]` or `#[cfg(all(test, ..))]`.
fn is_test(attribute: &Attribute) -> bool {
    let Meta::List(list) = &attribute.meta else {
        return false;
    };
    let condition = list.tokens.to_string();
    let mut words = condition.split(|c: char| !c.is_alphanumeric() && c != '_');
    list.path.is_ident("cfg") && words.any(|word| word == "test") && !condition.contains("not")
}

fn path_attribute(attributes: &[Attribute]) -> Option<String> {
    attributes.iter().find_map(|attribute| {
        let Meta::NameValue(pair) = &attribute.meta else {
            return None;
        };
        let syn::Expr::Lit(value) = &pair.value else {
            return None;
        };
        match &value.lit {
            syn::Lit::Str(path) if pair.path.is_ident("path") => Some(path.value()),
            _ => None,
        }
    })
}
