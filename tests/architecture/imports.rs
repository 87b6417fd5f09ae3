//! Resolves which file of a crate imports from which other. A name counts to the file that defines
//! it, regardless of re-exports. The `use` of a whole module counts to the file of that module.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use petgraph::algo::tarjan_scc;
use petgraph::graphmap::DiGraphMap;

use super::source::{self, Import, Name, Source};

/// The modules of a crate; the first is its root.
pub struct Modules(Vec<Module>);

pub struct Module {
    pub file: PathBuf,
    pub source: Source,
    parent: usize,
    children: Vec<(String, usize)>,
}

/// The line numbers of the imports, by the importing file and the imported file.
pub type Imports = BTreeMap<(PathBuf, PathBuf), Vec<usize>>;

/// The target of a path. Each number is the position of a module in [`Modules`].
enum Found {
    Module(usize),
    /// An item of this module.
    Item(usize),
}

impl Modules {
    /// Reads a crate, starting with its root file.
    pub fn read(root: &Path, text_of: &dyn Fn(&Path) -> String) -> Modules {
        let mut modules = Modules(Vec::new());
        let children = root.parent().unwrap_or(Path::new("")).to_owned();
        modules.add_file(root.to_owned(), children, 0, text_of);
        modules
    }

    fn add_file(
        &mut self,
        file: PathBuf,
        children: PathBuf,
        parent: usize,
        text_of: &dyn Fn(&Path) -> String,
    ) -> usize {
        let source = source::read(&text_of(&file))
            .unwrap_or_else(|error| panic!("parse {}: {error}", file.display()));
        self.add(file, children, source, parent, text_of)
    }

    /// Adds a module and all modules below it, and returns its position. `children` is the
    /// directory that has the files of its submodules.
    fn add(
        &mut self,
        file: PathBuf,
        children: PathBuf,
        mut source: Source,
        parent: usize,
        text_of: &dyn Fn(&Path) -> String,
    ) -> usize {
        let own = self.0.len();
        let files = std::mem::take(&mut source.files);
        let blocks = std::mem::take(&mut source.blocks);
        self.0.push(Module {
            file: file.clone(),
            source,
            parent,
            children: Vec::new(),
        });

        for (name, path) in files {
            let by_name = children.join(format!("{name}.rs"));
            let by_directory = children.join(&name).join("mod.rs");
            let child = match path {
                Some(path) => file.with_file_name(path),
                None if text_of(&by_name).is_empty() => by_directory,
                None => by_name,
            };
            let child = self.add_file(child, children.join(&name), own, text_of);
            self.0[own].children.push((name, child));
        }
        for (name, block) in blocks {
            let child = self.add(file.clone(), children.join(&name), block, own, text_of);
            self.0[own].children.push((name, child));
        }
        own
    }

    pub fn iter(&self) -> impl Iterator<Item = &Module> {
        self.0.iter()
    }

    /// Returns all imports between files.
    pub fn imports(&self) -> Imports {
        let mut imports = Imports::new();
        for (own, module) in self.0.iter().enumerate() {
            for (imported, line) in self.imported_by(own) {
                let imported_file = &self.0[imported].file;
                if *imported_file != module.file {
                    let files = (module.file.clone(), imported_file.clone());
                    imports.entry(files).or_default().push(line);
                }
            }
        }

        for lines in imports.values_mut() {
            lines.sort_unstable();
            lines.dedup();
        }
        imports
    }

    /// Returns the modules from which the module `own` imports, each with the importing line.
    fn imported_by(&self, own: usize) -> Vec<(usize, usize)> {
        let source = &self.0[own].source;
        let target_of = |name: &Name| self.resolve(own, &name.path, &mut Vec::new());

        let mut imported = Vec::new();
        for Import { target, .. } in &source.imports {
            if let Some(Found::Item(module) | Found::Module(module)) = target_of(target) {
                imported.push((module, target.line));
            }
        }

        // In the code, a path that ends at a module is a variable with the name of that module.
        for name in &source.names {
            if let Some(Found::Item(module)) = target_of(name) {
                imported.push((module, name.line));
            }
        }
        imported
    }

    /// Finds the target of a path that is written in the module `from`. Returns `None` for names of
    /// other crates, local variables and generated items.
    fn resolve(&self, from: usize, path: &[String], seen: &mut Vec<Name>) -> Option<Found> {
        let (first, mut rest) = path.split_first()?;
        let mut at = match first.as_str() {
            "crate" => Found::Module(0),
            "self" => Found::Module(from),
            "super" => Found::Module(self.0[from].parent),
            name => self.look_up(from, name, seen)?,
        };
        while let (Found::Module(module), Some((name, after))) = (&at, rest.split_first()) {
            at = if name == "super" {
                Found::Module(self.0[*module].parent)
            } else {
                self.look_up(*module, name, seen)?
            };
            rest = after;
        }
        Some(at)
    }

    /// Finds a name among a module's submodules, items, named imports and glob imports, in this
    /// order.
    fn look_up(&self, module: usize, name: &str, seen: &mut Vec<Name>) -> Option<Found> {
        // Imports can refer to each other, so `seen` records each lookup to prevent an endless
        // recursion. The field `line` holds the module here.
        let lookup = Name {
            path: vec![name.to_owned()],
            line: module,
        };
        if seen.contains(&lookup) {
            return None;
        }
        seen.push(lookup);

        let Module {
            source, children, ..
        } = &self.0[module];
        if let Some((_, child)) = children.iter().find(|(child, _)| child == name) {
            return Some(Found::Module(*child));
        }
        if source.items.contains(name) {
            return Some(Found::Item(module));
        }

        let named = source.imports.iter();
        let mut named = named.filter(|import| import.name.as_deref() == Some(name));
        if let Some(import) = named.next() {
            return self.resolve(module, &import.target.path, seen);
        }

        let mut globs = source.imports.iter().filter(|import| import.name.is_none());
        globs.find_map(
            |import| match self.resolve(module, &import.target.path, seen)? {
                Found::Module(imported) => self.look_up(imported, name, seen),
                Found::Item(_) => None,
            },
        )
    }
}

/// Returns the groups of files that import each other in a circle.
pub fn circles(imports: &Imports) -> Vec<Vec<&Path>> {
    let edges = imports
        .keys()
        .map(|(from, to)| (from.as_path(), to.as_path()));
    let mut circles = tarjan_scc(&DiGraphMap::<_, ()>::from_edges(edges));
    circles.retain(|files| files.len() > 1);
    circles.iter_mut().for_each(|files| files.sort_unstable());
    circles.sort_unstable();
    circles
}
