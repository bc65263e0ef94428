//! Document paths, and sets of paths that do not overlap.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use quorate_protocol::types::excerpt;

use crate::value::{Item, Value};

/// The name of an attribute or of an entry in a map. All uses of a placeholder share one.
pub(super) type Name = Arc<String>;

/// The location of a value in an item, such as `a.b[2]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Path {
    /// The top-level attribute.
    pub(super) attribute: Name,
    pub(super) steps: Vec<Step>,
}

/// A step from a map or a list to one of its elements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Name(Name),
    Index(usize),
}

impl Path {
    /// Returns the value at this path.
    pub(super) fn get<'a>(&self, item: &'a Item) -> Option<&'a Value> {
        self.steps.iter().try_fold(item.get(self.attribute.as_str())?, |value, step| match (value, step) {
            (Value::Map(map), Step::Name(name)) => map.get(name.as_str()),
            (Value::List(list), Step::Index(index)) => list.get(*index),
            _ => None,
        })
    }
}

/// Formats the path as in AWS's messages. Names are truncated, because a short expression can repeat a very long one.
impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}", excerpt(&self.attribute))?;
        for step in &self.steps {
            match step {
                Step::Name(name) => write!(f, ", {}", excerpt(name))?,
                Step::Index(index) => write!(f, ", [{index}]")?,
            }
        }
        f.write_str("]")
    }
}

/// A prefix tree of paths. No path is a prefix of another, and no two paths treat one value as both a map and a list.
#[derive(Debug, Default)]
pub(super) struct PathTree {
    /// The position, in the list given to [`Self::new`], of the first path that reaches this node.
    pub(super) position: usize,
    pub(super) names: BTreeMap<Name, PathTree>,
    pub(super) indexes: BTreeMap<usize, PathTree>,
}

impl PathTree {
    /// Builds the tree, or describes the first two paths that overlap or conflict.
    pub(super) fn new(paths: &[&Path]) -> Result<Self, String> {
        let mut root = Self::default();
        for (position, path) in paths.iter().enumerate() {
            let clash = |verb: &str, earlier: &Self| {
                format!(
                    "Two document paths {verb} with each other; must remove or rewrite one of these paths; path one: \
                     {}, path two: {path}",
                    paths[earlier.position]
                )
            };
            let new_node = || Self { position, ..Self::default() };
            let mut node = root.names.entry(Arc::clone(&path.attribute)).or_insert_with(new_node);
            for step in &path.steps {
                if node.position != position && node.is_leaf() {
                    return Err(clash("overlap", node));
                }
                node = match step {
                    Step::Name(name) if node.indexes.is_empty() => {
                        node.names.entry(Arc::clone(name)).or_insert_with(new_node)
                    }
                    Step::Index(index) if node.names.is_empty() => node.indexes.entry(*index).or_insert_with(new_node),
                    _ => return Err(clash("conflict", node)),
                };
            }
            if node.position != position {
                return Err(clash("overlap", node));
            }
        }
        Ok(root)
    }

    /// Returns whether a path ends at this node.
    pub(super) fn is_leaf(&self) -> bool {
        self.names.is_empty() && self.indexes.is_empty()
    }

    /// Returns the values at the paths, in their enclosing maps and lists. Lists keep their order, without gaps.
    pub(super) fn project(&self, map: &Item) -> Item {
        let mut projected = Item::new();
        // Walking the item keeps a scan linear in the data that it reads, however many paths there are.
        for (name, value) in map {
            if let Some(value) = self.names.get(name).and_then(|child| child.project_value(value)) {
                projected.insert(name.clone(), value);
            }
        }
        projected
    }

    fn project_value(&self, value: &Value) -> Option<Value> {
        match value {
            _ if self.is_leaf() => Some(value.clone()),
            Value::Map(map) => Some(self.project(map)).filter(|map| !map.is_empty()).map(Value::Map),
            Value::List(list) => {
                let children = self.indexes.range(..list.len());
                let elements: Vec<_> =
                    children.filter_map(|(index, child)| child.project_value(list.get(*index)?)).collect();
                (!elements.is_empty()).then_some(Value::List(elements))
            }
            _ => None,
        }
    }
}
