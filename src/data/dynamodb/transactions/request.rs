//! The parameters of `TransactWriteItems`, and the checks that need no table.

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use quorate_protocol::access::AccessLevel;
use serde::Deserialize;

use super::record::RequestDigest;
use super::write::{self, TransactWriteResponse};
use super::{check_count, check_size};
use crate::error::Violations;
use crate::expression::{Names, Parameters, Values};
use crate::items::{Action, ItemWrite, ReturnOptions, ReturnParameters};
use crate::operations::Request;
use crate::tables::TableName;
use crate::value::stored::{write_image, write_integer};
use crate::value::{Item, ItemParameter, UniqueMap, Value, item_size};
use crate::{Error, Session, Store};

/// Maximum length of a `ClientRequestToken`, as at AWS.
const TOKEN_LENGTH_MAX: usize = 36;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct TransactWriteItems {
    transact_items: Vec<TransactWriteItem>,
    client_request_token: Option<String>,
    return_consumed_capacity: Option<String>,
    return_item_collection_metrics: Option<String>,
}

/// The actions are boxed, because a hostile request can have millions of empty elements.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct TransactWriteItem {
    condition_check: Option<Box<ConditionCheck>>,
    delete: Option<Box<Delete>>,
    put: Option<Box<Put>>,
    update: Option<Box<Update>>,
}

/// Defines an action with the parameters that all four have, followed by its item or key and its own parameters.
macro_rules! action {
    ($name:ident { $field:ident: $type:ty, condition_expression: $condition:ty $(, $update:ident: String)? }) => {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase", deny_unknown_fields)]
        #[allow(clippy::struct_field_names, reason = "the names are AWS's")]
        struct $name {
            table_name: TableName,
            $field: $type,
            $($update: String,)?
            condition_expression: $condition,
            expression_attribute_names: Option<Names>,
            expression_attribute_values: Option<Values>,
            return_values_on_condition_check_failure: Option<String>,
        }

        impl From<Box<$name>> for GivenAction {
            fn from(action: Box<$name>) -> Self {
                let action = *action;
                let parameters = Parameters {
                    names: action.expression_attribute_names,
                    values: action.expression_attribute_values,
                    condition_expression: action.condition_expression.into(),
                    $($update: Some(action.$update),)?
                    ..Parameters::default()
                };
                Self {
                    kind: ActionKind::$name,
                    table: action.table_name,
                    item: action.$field.0,
                    parameters,
                    values_on_failure: action.return_values_on_condition_check_failure,
                }
            }
        }
    };
}

action!(ConditionCheck { key: UniqueMap<String, Value>, condition_expression: String });
action!(Delete { key: UniqueMap<String, Value>, condition_expression: Option<String> });
action!(Put { item: ItemParameter, condition_expression: Option<String> });
action!(Update { key: UniqueMap<String, Value>, condition_expression: Option<String>, update_expression: String });

/// The kind of an action. The numbers are part of stored digests.
#[derive(Clone, Copy)]
enum ActionKind {
    ConditionCheck = 0,
    Delete = 1,
    Put = 2,
    Update = 3,
}

/// An action whose expressions are not parsed yet.
struct GivenAction {
    kind: ActionKind,
    table: TableName,
    /// The item of a put, and otherwise the key.
    item: Item,
    parameters: Parameters,
    values_on_failure: Option<String>,
}

/// A `ClientRequestToken`, with the request that has used it.
pub(super) struct Token {
    /// The key of the record.
    pub(super) key: Bytes,
    pub(super) digest: RequestDigest,
}

/// A request that has passed the checks that need no table.
pub(super) struct WriteTransaction {
    pub(super) tables: Vec<TableName>,
    pub(super) writes: Vec<Arc<ItemWrite>>,
    pub(super) token: Option<Token>,
    pub(super) options: ReturnOptions,
}

impl TransactWriteItem {
    fn into_action(self) -> Result<GivenAction, Error> {
        match (self.condition_check, self.delete, self.put, self.update) {
            (Some(check), None, None, None) => Ok(check.into()),
            (None, Some(delete), None, None) => Ok(delete.into()),
            (None, None, Some(put), None) => Ok(put.into()),
            (None, None, None, Some(update)) => Ok(update.into()),
            _ => Err(Error::validation("TransactItems can only contain one of Check, Put, Update or Delete")),
        }
    }
}

/// A SHA-256 over a sequence of values, in which no two sequences have the same input.
struct Digester(Context);

impl Digester {
    fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    fn add_text(&mut self, text: Option<&str>) {
        let mut header = Vec::new();
        write_integer(text.map_or(0, |text| text.len() as u64 + 1), &mut header);
        self.0.update(&header);
        self.0.update(text.unwrap_or_default().as_bytes());
    }

    /// Adds the stored form, which is the same for all ways to write an item in JSON.
    fn add_item(&mut self, item: &Item) {
        let mut image = Vec::new();
        write_image(item, &mut image);
        self.0.update(&image);
    }

    fn add_action(&mut self, action: &GivenAction) {
        let Parameters { names, values, condition_expression, update_expression, .. } = &action.parameters;
        self.0.update(&[action.kind as u8]);
        self.add_text(Some(action.table.as_str()));
        self.add_item(&action.item);
        self.add_item(values.as_ref().map_or(&Item::new(), |values| &values.0));
        for text in [condition_expression, update_expression, &action.values_on_failure] {
            self.add_text(text.as_deref());
        }
        for (placeholder, name) in names.iter().flat_map(|names| &names.0) {
            self.add_text(Some(placeholder));
            self.add_text(Some(name));
        }
        self.add_text(None);
    }

    fn finish(self) -> RequestDigest {
        self.0.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
    }
}

impl Token {
    fn new(principal: &str, token: &str, returned: &ReturnParameters, actions: &[GivenAction]) -> Self {
        let mut key = Digester::new();
        key.add_text(Some(principal));
        key.add_text(Some(token));
        let mut digest = Digester::new();
        for parameter in [&returned.consumed_capacity, &returned.item_collection_metrics] {
            digest.add_text(parameter.as_deref().filter(|given| *given != "NONE"));
        }
        for action in actions {
            digest.add_action(action);
        }
        Self { key: Bytes::copy_from_slice(&key.finish()), digest: digest.finish() }
    }
}

impl GivenAction {
    fn size(&self) -> usize {
        item_size(&self.item)
            + self.parameters.values.iter().flat_map(|values| values.0.values()).map(Value::size).sum::<usize>()
    }

    fn parse(self, options: ReturnOptions) -> Result<(TableName, Arc<ItemWrite>), Error> {
        let returned =
            ReturnParameters { values_on_condition_check_failure: self.values_on_failure, ..Default::default() };
        let options = ReturnOptions { values_on_failure: returned.parse()?.values_on_failure, ..options };
        let expressions = self.parameters.parse()?;
        let action = match self.kind {
            ActionKind::ConditionCheck => Action::Check { key: self.item },
            ActionKind::Delete => Action::Delete { key: self.item },
            ActionKind::Put => Action::Put(self.item.into()),
            ActionKind::Update => Action::Update { key: self.item, update: expressions.update.unwrap_or_default() },
        };
        Ok((self.table, Arc::new(ItemWrite { action, condition: expressions.condition, options })))
    }
}

impl TransactWriteItems {
    fn validate(self, principal: &str) -> Result<WriteTransaction, Error> {
        let mut violations = Violations::default();
        check_count(&mut violations, self.transact_items.len());
        if let Some(token) = &self.client_request_token {
            violations.check_text(token, "clientRequestToken", 1..=TOKEN_LENGTH_MAX);
        }
        violations.finish()?;
        let actions = self.transact_items.into_iter().map(TransactWriteItem::into_action);
        let actions = actions.collect::<Result<Vec<_>, _>>()?;
        check_size(actions.iter().map(GivenAction::size).sum())?;
        let returned = ReturnParameters {
            consumed_capacity: self.return_consumed_capacity,
            item_collection_metrics: self.return_item_collection_metrics,
            ..ReturnParameters::default()
        };
        let token = self.client_request_token.map(|token| Token::new(principal, &token, &returned, &actions));
        let options = returned.parse()?;
        let (tables, writes) = actions.into_iter().map(|action| action.parse(options)).collect::<Result<_, _>>()?;
        Ok(WriteTransaction { tables, writes, token, options })
    }
}

impl Request for TransactWriteItems {
    type Response = TransactWriteResponse;

    /// A `ConditionCheck` needs this level too, because its intent makes the writers of its item wait.
    const LEVEL: AccessLevel = AccessLevel::Write;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        let tables = self.transact_items.iter().flat_map(|item| {
            [
                item.condition_check.as_ref().map(|check| &check.table_name),
                item.delete.as_ref().map(|delete| &delete.table_name),
                item.put.as_ref().map(|put| &put.table_name),
                item.update.as_ref().map(|update| &update.table_name),
            ]
        });
        tables.flatten()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<TransactWriteResponse, Error> {
        let transaction = self.validate(&session.requester.principal())?;
        write::run(session, transaction).await
    }
}
