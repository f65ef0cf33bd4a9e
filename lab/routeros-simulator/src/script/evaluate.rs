//! Runs commands on the simulated appliance.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::ast::{
    Block, Command, Expression, Filter, FilterOperator, Function, Menu, MenuCommand, Operator, Piece, Verb,
};
use super::parse::parse;
use super::value::Value;
use crate::appliance::{Appliance, Item};
use crate::config::SimulatorConfig;
use crate::log::Effect;

/// The result of a script.
#[derive(Debug, Default, Clone)]
pub(crate) struct Evaluation {
    /// The printed lines, with CRLF.
    pub(crate) output: String,
    /// The error that stopped it.
    pub(crate) error: Option<String>,
    /// Its changes, in order.
    pub(crate) effects: Vec<Effect>,
}

/// A fault that occurs while a script runs.
#[derive(Debug, Clone, Default)]
pub(crate) enum ScriptFault {
    #[default]
    None,
    /// The first disk is added without its export, then the script stops.
    HalfDone,
    /// The first change of a disk or file fails with this message.
    Fail(String),
}

/// A script and its progress.
#[derive(Debug)]
pub(crate) struct Script {
    /// The outermost commands that have not run yet.
    commands: VecDeque<Command>,
    fault: ScriptFault,
    variables: BTreeMap<String, Value>,
    pub(crate) evaluation: Evaluation,
}

impl Script {
    /// Parses `text`. After a syntax error, there is nothing to run.
    pub(crate) fn new(text: &str, fault: ScriptFault) -> Self {
        let (commands, error) = match parse(text) {
            Ok(block) => (block, None),
            Err(message) => (Vec::new(), Some(message)),
        };
        let commands = match commands.as_slice() {
            [Command::Block(inner)] => inner.clone(),
            _ => commands,
        };
        let evaluation = Evaluation { error, ..Evaluation::default() };
        Self { commands: commands.into(), fault, variables: BTreeMap::new(), evaluation }
    }

    /// Runs at most `limit` outermost commands. The caller holds the appliance's lock.
    pub(crate) fn advance(&mut self, appliance: &mut Appliance, config: &SimulatorConfig, limit: usize) {
        let mut evaluator = Evaluator { appliance, config, script: self };
        for _ in 0..limit {
            let Some(command) = evaluator.script.commands.pop_front() else { return };
            if let Err(message) = evaluator.command(&command) {
                self.commands.clear();
                self.evaluation.error = Some(message);
                return;
            }
        }
    }
}

/// The message of the error that stops a script.
type ErrorMessage = String;

struct Evaluator<'a> {
    appliance: &'a mut Appliance,
    config: &'a SimulatorConfig,
    script: &'a mut Script,
}

impl Evaluator<'_> {
    fn block(&mut self, block: &Block) -> Result<(), ErrorMessage> {
        block.iter().try_for_each(|command| self.command(command).map(drop))
    }

    fn command(&mut self, command: &Command) -> Result<Value, ErrorMessage> {
        match command {
            Command::Assign { name, value } => {
                let value = self.value(value)?;
                self.script.variables.insert(name.clone(), value);
            }
            Command::If { condition, then, otherwise } => match self.value(condition)? {
                Value::Bool(true) => self.block(then)?,
                Value::Bool(false) => self.block(otherwise)?,
                Value::Nothing | Value::Number(_) | Value::Text(_) | Value::List(_) | Value::Record(_) => {
                    return Err("conditional not boolean".to_owned());
                }
            },
            Command::Error(message) => return Err(self.value(message)?.to_text()),
            Command::Put(value) => {
                let text = self.value(value)?.to_text();
                self.script.evaluation.output.push_str(&text);
                self.script.evaluation.output.push_str("\r\n");
            }
            Command::Block(block) => self.block(block)?,
            Command::Function(function) => return self.function(function),
            Command::Menu(command) => return self.menu(command),
        }
        Ok(Value::Nothing)
    }

    fn function(&mut self, function: &Function) -> Result<Value, ErrorMessage> {
        Ok(match function {
            Function::Length(value) => Value::Number(self.value(value)?.length()),
            Function::ToNumber(value) => self.value(value)?.to_number().map_or(Value::Nothing, Value::Number),
            Function::ToText(value) => Value::Text(self.value(value)?.to_text()),
            Function::TypeOf(value) => Value::Text(self.value(value)?.type_name().to_owned()),
            Function::Serialize { value, keep_strings } => {
                Value::Text(self.value(value)?.to_json(*keep_strings, self.config.fractional_json_numbers))
            }
        })
    }

    fn value(&mut self, expression: &Expression) -> Result<Value, ErrorMessage> {
        match expression {
            Expression::Word(word) => Ok(match word.as_str() {
                "true" | "yes" => Value::Bool(true),
                "false" | "no" => Value::Bool(false),
                other => other.parse().map_or_else(|_| Value::Text(other.to_owned()), Value::Number),
            }),
            Expression::Quoted(pieces) => {
                let mut text = String::new();
                for piece in pieces {
                    match piece {
                        Piece::Text(piece) => text.push_str(piece),
                        Piece::Variable(name) => text.push_str(&self.variable(name).to_text()),
                    }
                }
                Ok(Value::Text(text))
            }
            Expression::Variable(name) => Ok(self.variable(name)),
            Expression::Substitution(command) => self.command(command),
            Expression::Not(value) => match self.value(value)? {
                Value::Bool(value) => Ok(Value::Bool(!value)),
                other @ (Value::Nothing
                | Value::Number(_)
                | Value::Text(_)
                | Value::List(_)
                | Value::Record(_)) => Err(format!("cannot negate {}", other.type_name())),
            },
            Expression::Binary { operator, left, right } => {
                let left = self.value(left)?;
                let right = self.value(right)?;
                binary(*operator, &left, &right)
            }
        }
    }

    fn variable(&self, name: &str) -> Value {
        self.script.variables.get(name).cloned().unwrap_or(Value::Nothing)
    }

    fn menu(&mut self, command: &MenuCommand) -> Result<Value, ErrorMessage> {
        match command.verb {
            Verb::Find => {
                let found = self.matching_items(command)?;
                Ok(Value::List(found.into_iter().map(|item| Value::Text(item.id)).collect()))
            }
            Verb::Print => self.print(command),
            Verb::Get => self.get(command),
            Verb::Add => {
                let arguments = self.arguments(command)?;
                if command.menu == Menu::SystemScript {
                    let effect = self.appliance.add_script(&arguments)?;
                    self.script.evaluation.effects.push(effect);
                    return Ok(Value::Nothing);
                }
                self.fail_if_injected()?;
                let half_done = matches!(self.script.fault, ScriptFault::HalfDone);
                let effect = self.appliance.add_disk(&arguments, !half_done)?;
                self.script.evaluation.effects.push(effect);
                if half_done {
                    Err("simulated: stopped after adding the disk".to_owned())
                } else {
                    Ok(Value::Nothing)
                }
            }
            Verb::Set | Verb::Remove => {
                let arguments = self.arguments(command)?;
                for id in self.targets(command)? {
                    if command.menu != Menu::SystemScript {
                        self.fail_if_injected()?;
                    }
                    let effect = match (command.menu, command.verb) {
                        (Menu::SystemScript, Verb::Set) => self.appliance.set_script(&id, &arguments)?,
                        (Menu::SystemScript, _) => self.appliance.remove_script(&id)?,
                        (Menu::Disk, Verb::Set) => self.appliance.set_disk(&id, &arguments)?,
                        (Menu::Disk, _) => self.appliance.remove_disk(&id)?,
                        (Menu::File | Menu::SystemIdentity | Menu::SystemResource, _) => {
                            self.appliance.remove_file(&id)?
                        }
                    };
                    self.script.evaluation.effects.push(effect);
                }
                Ok(Value::Nothing)
            }
        }
    }

    fn fail_if_injected(&mut self) -> Result<(), ErrorMessage> {
        match &self.script.fault {
            ScriptFault::Fail(message) => Err(message.clone()),
            ScriptFault::None | ScriptFault::HalfDone => Ok(()),
        }
    }

    fn arguments(&mut self, command: &MenuCommand) -> Result<BTreeMap<String, Value>, ErrorMessage> {
        command.named.iter().map(|(key, value)| Ok((key.clone(), self.value(value)?))).collect()
    }

    /// The item IDs in the positional arguments of `command`.
    fn targets(&mut self, command: &MenuCommand) -> Result<Vec<String>, ErrorMessage> {
        let mut ids = Vec::new();
        for argument in &command.positional {
            match self.value(argument)? {
                Value::List(values) => ids.extend(values.iter().map(Value::to_text)),
                Value::Text(id) if id.starts_with('*') => ids.push(id),
                Value::Nothing | Value::Bool(_) | Value::Number(_) | Value::Text(_) | Value::Record(_) => {}
            }
        }
        Ok(ids)
    }

    fn matching_items(&mut self, command: &MenuCommand) -> Result<Vec<Item>, ErrorMessage> {
        let mut found = Vec::new();
        let mut names = BTreeSet::new();
        let items = match &command.filter {
            Some(filter) if requires_name(filter, &mut names) => {
                self.appliance.items_named(command.menu, &names)
            }
            Some(_) | None => self.appliance.items(command.menu),
        };
        for item in items {
            let matches = match &command.filter {
                Some(filter) => self.matches(filter, &item)?,
                None => true,
            };
            if matches {
                found.push(item);
            }
        }
        Ok(found)
    }

    fn matches(&mut self, filter: &Filter, item: &Item) -> Result<bool, ErrorMessage> {
        Ok(match filter {
            Filter::And(left, right) => self.matches(left, item)? && self.matches(right, item)?,
            Filter::Or(left, right) => self.matches(left, item)? || self.matches(right, item)?,
            Filter::Not(inner) => !self.matches(inner, item)?,
            Filter::Compare { key, operator, value } => {
                let wanted = self.value(value)?;
                let found = item.value(key).unwrap_or(Value::Nothing);
                match operator {
                    FilterOperator::Equal => found.equals(&wanted),
                    FilterOperator::NotEqual => !found.equals(&wanted),
                    FilterOperator::Matches => found.to_text().contains(&wanted.to_text()),
                }
            }
        })
    }

    fn print(&mut self, command: &MenuCommand) -> Result<Value, ErrorMessage> {
        let items = self.matching_items(command)?;
        let has_flag = |flag: &str| {
            command.positional.iter().any(|e| matches!(e, Expression::Word(found) if found == flag))
        };
        if !has_flag("as-value") {
            return Err("simulated: print needs as-value".to_owned());
        }
        let proplist = self.arguments(command)?.get("proplist").map(Value::to_text);
        Ok(Value::List(items.iter().map(|item| item.record(proplist.as_deref())).collect()))
    }

    fn get(&mut self, command: &MenuCommand) -> Result<Value, ErrorMessage> {
        let no_such_item = || "no such item".to_owned();
        let ids = self.targets(command)?;
        let id = ids.first().ok_or_else(no_such_item)?;
        let item =
            self.appliance.items(command.menu).into_iter().find(|i| i.id == *id).ok_or_else(no_such_item)?;
        let property = match command.positional.last() {
            Some(Expression::Word(name)) => name.clone(),
            _ => return Ok(item.record(None)),
        };
        Ok(item.value(&property).unwrap_or(Value::Nothing))
    }
}

/// Whether only items with certain names can pass the filter; adds those names.
fn requires_name(filter: &Filter, names: &mut BTreeSet<String>) -> bool {
    match filter {
        Filter::And(left, right) => requires_name(left, names) || requires_name(right, names),
        Filter::Or(left, right) => requires_name(left, names) && requires_name(right, names),
        Filter::Compare { key, operator: FilterOperator::Equal, value: Expression::Quoted(pieces) } => {
            let ("slot" | "file-path" | "name", [Piece::Text(name)]) = (key.as_str(), pieces.as_slice())
            else {
                return false;
            };
            names.insert(name.clone());
            true
        }
        Filter::Compare { .. } | Filter::Not(_) => false,
    }
}

fn binary(operator: Operator, left: &Value, right: &Value) -> Result<Value, ErrorMessage> {
    let numbers = |apply: fn(i64, i64) -> Value| match (left, right) {
        (Value::Number(left), Value::Number(right)) => Ok(apply(*left, *right)),
        _ => Err(format!("cannot compute with {} and {}", left.type_name(), right.type_name())),
    };
    let booleans = |apply: fn(bool, bool) -> bool| match (left, right) {
        (Value::Bool(left), Value::Bool(right)) => Ok(Value::Bool(apply(*left, *right))),
        _ => Err(format!("cannot combine {} and {}", left.type_name(), right.type_name())),
    };
    match operator {
        Operator::Or => booleans(|l, r| l || r),
        Operator::And => booleans(|l, r| l && r),
        Operator::Equal => Ok(Value::Bool(left == right)),
        Operator::NotEqual => Ok(Value::Bool(left != right)),
        Operator::Less => numbers(|l, r| Value::Bool(l < r)),
        Operator::LessOrEqual => numbers(|l, r| Value::Bool(l <= r)),
        Operator::Greater => numbers(|l, r| Value::Bool(l > r)),
        Operator::GreaterOrEqual => numbers(|l, r| Value::Bool(l >= r)),
        Operator::Matches => Ok(Value::Bool(left.to_text().contains(&right.to_text()))),
        Operator::Concatenate => Ok(Value::Text(left.to_text() + &right.to_text())),
        Operator::Add => numbers(|l, r| Value::Number(l.saturating_add(r))),
        Operator::Subtract => numbers(|l, r| Value::Number(l.saturating_sub(r))),
    }
}
