//! Projections: `path (, path)*`.

use std::collections::BTreeSet;

use super::parser::{Check, Parsed, Parser};
use super::path::{Path, PathTree};
use crate::value::{Image, Item};

/// The parts of an item that a read returns.
#[derive(Debug)]
pub struct Projection(PathTree);

impl Projection {
    pub(super) fn new(paths: &[Path]) -> Result<Self, String> {
        PathTree::new(&paths.iter().collect::<Vec<_>>()).map(Self)
    }

    /// Returns the names of the top-level attributes that are selected in whole or in part.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = &str> {
        self.0.names.keys().map(|name| name.as_str())
    }

    /// Returns the names of the top-level attributes that are selected only in part.
    pub(super) fn nested_attributes(&self) -> impl Iterator<Item = &str> {
        self.0.names.iter().filter(|(_, child)| !child.is_leaf()).map(|(name, _)| name.as_str())
    }

    /// Returns the selected parts of `item`. The key is included only if it is selected.
    #[must_use]
    pub fn apply(&self, item: &Item) -> Item {
        self.0.project(item)
    }

    /// Like [`Self::apply`], but decodes only the attributes that the projection names.
    #[must_use]
    pub fn apply_to(&self, image: &Image) -> Image {
        let names: BTreeSet<&str> = self.attributes().collect();
        self.apply(&image.select(|name| names.contains(name))).into()
    }
}

pub(super) fn parse(parser: &mut Parser<'_>) -> Parsed<Projection> {
    let mut paths = vec![parser.path()?];
    while parser.accept(",") {
        paths.push(parser.path()?);
    }
    Ok(Projection::new(&paths).unwrap_or_else(|clash| {
        parser.reject(Check::Overlap, clash);
        Projection(PathTree::default())
    }))
}
