//! The keys, value types and enum values of all JSON that Tidegate reads or writes, by serde's own reading of the types.

use super::source;
use proc_macro2::TokenTree;
use serde_derive_internals::ast::{Container, Data, Field, Style};
use serde_derive_internals::attr::TagType;
use serde_derive_internals::{Ctxt, Derive};
use std::collections::BTreeSet;
use syn::visit::Visit;
use syn::{DeriveInput, GenericArgument, PathArguments, Type};
use tidegate_snapshots::Snapshot;

/// JSON outside the API's route table: the subject in the snapshot, the crate, and the type.
const OTHER_ROOTS: &[(&str, &str, &str)] = &[
    ("error response", "node/api", "ErrorBody"),
    ("GET /readyz response", "node/api", "HealthProbe"),
    ("GET /v1/sessions response, relayed", "node/api", "RawSessionListLine"),
    ("GET /v1/status response of any release, cluster", "node/cli", "Cluster"),
    ("GET /v1/probe request", "node/probe", "ReportQuery"),
    ("GET /v1/probe response", "node/api", "ProbeReport"),
    ("cli probe server", "node/api", "ProbeServerStats"),
    ("cli cluster reissue", "node/api", "ReissueResponse"),
    ("cli gateway add-peer", "node/cli", "NewPeer"),
    ("cli gateway hash-password", "node/cli", "HashPasswordOutput"),
    ("cli gateway import", "node/cli", "ImportedPeers"),
    ("cli gateway make-key", "node/cli", "MakeKeyOutput"),
    ("cli gateway remove-peer", "node/cli", "RemovedPeer"),
    ("cli node check", "node/cli", "NodeCheckOutput"),
    ("cli policy backup", "node/cli", "BackupSummary"),
    ("cli policy check", "node/api", "PolicyCheck"),
    ("cli policy diff", "node/api", "PolicyDiff"),
    ("cli policy import", "policy/import", "ImportResult"),
    ("cli port release", "node/cli", "ReleaseOutput"),
    ("cli session capture", "node/cli", "CaptureReport"),
    ("cli tunnel status", "node/cli", "TunnelStatus"),
    ("file blocks.json", "node/daemon", "NewerBlocks"),
    ("file identity.json", "sync/net", "IdentityFile"),
    ("file of an unfinished join", "sync/net", "PendingJoinFile"),
    ("file of a new member's peers", "sync", "Member"),
    ("file out.json", "sync/net", "ExclusionMarker"),
    ("file of lists", "sync", "AddressLists"),
    ("file list-updates.json", "node/daemon", "Times"),
    ("file load.json", "node/daemon", "LoadSeries"),
    ("file rule-use.json", "node/api", "RuleHitStats"),
    ("file services.json", "node/daemon", "PortMemory"),
    ("file policy-trial.json", "node/daemon", "SavedTrial"),
    ("file services-omitted.json", "node/daemon", "Record"),
    ("file sessions-peers.json", "node/daemon", "SavedPeers"),
    ("file of a tunnel client", "gateway/net", "SeedFileContent"),
    ("session log", "node/api", "FlowRecord"),
];

/// Directories whose other serde types are encoded with bincode or as TOML, and have snapshots of their own.
const NOT_JSON: [&str; 2] = ["sync/", "policy/import/src/draft"];

/// Types that derive `Serialize`, but are not part of any output or file.
const UNUSED: [&str; 8] =
    ["CheckReport", "ZoneInfo", "RuleInfo", "Action", "SetupAck", "TimeoutSource", "State", "EndReason"];

enum Shape {
    Derived(Box<DeriveInput>),
    Alias(Box<Type>),
    /// An enum of the macro `string_enums!`.
    Strings(Vec<String>),
}

struct Definition {
    file: String,
    name: String,
    shape: Shape,
}

#[derive(Default)]
struct Definitions {
    file: String,
    all: Vec<Definition>,
}

impl Definitions {
    fn push(&mut self, name: impl ToString, shape: Shape) {
        self.all.push(Definition { file: self.file.clone(), name: name.to_string(), shape });
    }

    fn push_if_serde(&mut self, input: DeriveInput) {
        let derives = input.attrs.iter().filter(|it| it.path().is_ident("derive"));
        if derives
            .filter_map(|it| it.meta.require_list().ok())
            .any(|it| it.tokens.to_string().contains("erialize"))
        {
            self.push(input.ident.clone(), Shape::Derived(Box::new(input)));
        }
    }

    /// Resolves a name as seen from `file`: to the definition with the longest common path.
    fn find(&self, name: &str, file: &str) -> Option<usize> {
        let closeness =
            |it: &Definition| it.file.split('/').zip(file.split('/')).take_while(|(a, b)| a == b).count();
        // An alias in another crate is more likely a namesake of a standard type.
        let is_visible = |it: &Definition| !matches!(it.shape, Shape::Alias(_)) || closeness(it) >= 2;
        let candidates =
            (0..self.all.len()).filter(|at| self.all[*at].name == name && is_visible(&self.all[*at]));
        candidates.max_by_key(|at| closeness(&self.all[*at]))
    }
}

impl Visit<'_> for Definitions {
    fn visit_item_struct(&mut self, item: &syn::ItemStruct) {
        self.push_if_serde(item.clone().into());
    }

    fn visit_item_enum(&mut self, item: &syn::ItemEnum) {
        self.push_if_serde(item.clone().into());
    }

    fn visit_item_type(&mut self, item: &syn::ItemType) {
        self.push(&item.ident, Shape::Alias(item.ty.clone()));
    }

    fn visit_item_macro(&mut self, item: &syn::ItemMacro) {
        let tokens: Vec<_> = item.mac.tokens.clone().into_iter().collect();
        for pair in tokens.windows(2).filter(|_| item.mac.path.is_ident("string_enums")) {
            if let [TokenTree::Ident(name), TokenTree::Group(body)] = pair {
                let literals = body.stream().into_iter().filter(|it| matches!(it, TokenTree::Literal(_)));
                self.push(name, Shape::Strings(literals.map(|it| it.to_string()).collect()));
            }
        }
    }
}

/// Writes a line for each object and each enum, under its path from a root. `[]` is an array item and `*` a map value.
struct Walker<'d> {
    definitions: &'d Definitions,
    snapshot: Snapshot,
    reached: BTreeSet<usize>,
    /// The definitions that are being expanded, to stop at recursive types.
    stack: Vec<usize>,
}

impl Walker<'_> {
    fn root(&mut self, subject: &str, file: &str, ty: &str) {
        let path = format!("{subject} $");
        let kind = self.value(&path, file, &syn::parse_str(ty).unwrap());
        self.snapshot.add(path, format!("<{kind}>"));
    }

    /// Records what is inside a value, and returns its JSON type.
    fn value(&mut self, path: &str, file: &str, ty: &Type) -> String {
        let segment = match ty {
            Type::Path(it) => it.path.segments.last().unwrap(),
            Type::Reference(it) => return self.value(path, file, &it.elem),
            Type::Array(syn::TypeArray { elem, .. }) | Type::Slice(syn::TypeSlice { elem, .. }) => {
                return format!("[{}]", self.value(&format!("{path}[]"), file, elem));
            }
            Type::Tuple(it) => return self.tuple(path, file, it.elems.iter()),
            _ => panic!("{path} has an unknown kind of type"),
        };
        let mut inner = Vec::new();
        if let PathArguments::AngleBracketed(arguments) = &segment.arguments {
            inner.extend(
                arguments
                    .args
                    .iter()
                    .filter_map(|it| if let GenericArgument::Type(ty) = it { Some(ty) } else { None }),
            );
        }
        match &*segment.ident.to_string() {
            "Option" | "Box" | "Arc" | "Cow" | "JsonLines" => self.value(path, file, inner[0]),
            "Vec" | "VecDeque" | "BTreeSet" => {
                format!("[{}]", self.value(&format!("{path}[]"), file, inner[0]))
            }
            "BTreeMap" => {
                self.value(&format!("{path}.<key>"), file, inner[0]);
                format!("{{{}}}", self.value(&format!("{path}.*"), file, inner[1]))
            }
            "bool" => "bool".into(),
            "u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64" | "f32" | "f64" => "number".into(),
            "String" | "str" | "PathBuf" | "IpAddr" | "IpNet" | "SocketAddr" => "string".into(),
            "RawValue" | "Value" => "any".into(),
            // The macro `random_id!` defines it.
            "StoreId" => "[number]".into(),
            name => {
                let at = self
                    .definitions
                    .find(name, file)
                    .unwrap_or_else(|| panic!("{path}: {name} is not defined"));
                if self.stack.contains(&at) {
                    return "recursive".into();
                }
                self.reached.insert(at);
                self.stack.push(at);
                let kind = self.definition(path, &self.definitions.all[at]);
                self.stack.pop();
                kind
            }
        }
    }

    fn tuple<'t>(&mut self, path: &str, file: &str, items: impl Iterator<Item = &'t Type>) -> String {
        let kinds: Vec<_> =
            items.enumerate().map(|(at, ty)| self.value(&format!("{path}[{at}]"), file, ty)).collect();
        format!("({})", kinds.join(","))
    }

    fn definition(&mut self, path: &str, Definition { file, shape, .. }: &Definition) -> String {
        let input = match shape {
            Shape::Derived(input) => input,
            Shape::Alias(ty) => return self.value(path, file, ty),
            Shape::Strings(words) => {
                words.iter().for_each(|word| self.snapshot.add(path, word));
                return "string".into();
            }
        };
        let errors = Ctxt::new();
        let container = Container::from_ast(&errors, input, Derive::Serialize).unwrap();
        errors.check().unwrap();
        let variants = match &container.data {
            Data::Struct(style, fields) => return self.fields(path, file, *style, fields),
            Data::Enum(variants) => variants,
        };
        for variant in variants {
            let name = variant.attrs.name().serialize_name();
            let (word, inner) = match (container.attrs.tag(), variant.style) {
                (TagType::None, _) => (None, path.to_owned()),
                (TagType::External, Style::Unit) => (Some(format!("{name:?}")), path.to_owned()),
                (TagType::External, _) => (None, format!("{path}.{name}")),
                (TagType::Internal { tag }, _) => {
                    (Some(format!("{tag}={name:?}")), format!("{path}({name})"))
                }
                (TagType::Adjacent { .. }, _) => panic!("{path}: adjacent tags are not supported here"),
            };
            let kind = self.fields(&inner, file, variant.style, &variant.fields);
            match word {
                Some(word) => self.snapshot.add(path, word),
                None if inner != path => self.snapshot.add(path, format!("{name}:{kind}")),
                None => {}
            }
        }
        let is_plain = matches!(container.attrs.tag(), TagType::External)
            && variants.iter().all(|it| it.fields.is_empty());
        if is_plain { "string" } else { "enum" }.into()
    }

    fn fields(&mut self, path: &str, file: &str, style: Style, fields: &[Field<'_>]) -> String {
        match style {
            Style::Unit => return "null".into(),
            Style::Newtype => return self.value(path, file, fields[0].ty),
            Style::Tuple => return self.tuple(path, file, fields.iter().map(|field| field.ty)),
            Style::Struct => {}
        }
        for field in fields.iter().filter(|field| !field.attrs.skip_serializing()) {
            let name = field.attrs.name().serialize_name();
            if field.attrs.flatten() {
                self.value(path, file, field.ty);
            } else {
                let kind = self.value(&format!("{path}.{name}"), file, field.ty);
                self.snapshot.add(path, format!("{name}:{kind}"));
            }
        }
        "object".into()
    }
}

#[test]
fn snapshot_of_json() {
    let mut definitions = Definitions::default();
    for file in source::files() {
        definitions.file = file.path;
        definitions.visit_file(&syn::parse_file(&file.text).unwrap());
    }
    let mut walker = Walker {
        definitions: &definitions,
        snapshot: Snapshot::new("json"),
        reached: BTreeSet::new(),
        stack: Vec::new(),
    };
    let routes = source::api_routes();
    for route in &routes {
        let is_first = |other: &&source::Route| (&other.path, other.method) == (&route.path, route.method);
        let first = routes.iter().find(is_first).unwrap();
        // A path whose types differ for members gets a second subject.
        let differs = (&first.request, &first.response) != (&route.request, &route.response);
        let subject = format!("{} {}{}", route.method, route.path, if differs { " (member)" } else { "" });
        walker.root(&format!("{subject} request"), "node/api/src", &route.request);
        walker.root(&format!("{subject} response"), "node/api/src", &route.response);
    }
    for (subject, directory, ty) in OTHER_ROOTS {
        walker.root(subject, &format!("{directory}/src"), ty);
    }
    let unreached = definitions.all.iter().enumerate().filter(|(at, it)| {
        matches!(it.shape, Shape::Derived(_))
            && !walker.reached.contains(at)
            && !UNUSED.contains(&&*it.name)
            && !NOT_JSON.iter().any(|skip| it.file.starts_with(skip))
    });
    let unreached: Vec<_> = unreached.map(|(_, it)| format!("{} in {}", it.name, it.file)).collect();
    assert!(unreached.is_empty(), "add the JSON that these types are part of to OTHER_ROOTS: {unreached:#?}");
    walker.snapshot.check();
}
