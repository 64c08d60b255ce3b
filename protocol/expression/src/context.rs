//! Everything that an expression can learn from outside: the run's data, the time and random numbers.

use crate::error::quoted;
use crate::time::TICKS_PER_MS;
use crate::value::Value;

/// A kind of data in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// `trigger()`
    Trigger,
    /// `triggerOutputs()`, and functions that read a part of it, such as `triggerBody()`.
    TriggerOutputs,
    /// `actions(name)`
    Action,
    /// `outputs(name)`, and functions that read a part of it, such as `body(name)`.
    Outputs,
    /// `action()`
    CurrentAction,
    /// `result(name)`
    Result,
    /// `item()`
    Item,
    /// `items(name)`
    Items,
    /// `iterationIndexes(name)`
    IterationIndexes,
    /// `variables(name)`
    Variable,
    /// `parameters(name)`
    Parameter,
    /// `appsetting(name)`
    AppSetting,
    /// `workflow()`
    Workflow,
    /// `listCallbackUrl()`
    CallbackUrl,
}

impl Source {
    /// Whether the function's first argument names what is read.
    pub(crate) fn is_named(self) -> bool {
        !matches!(
            self,
            Self::Trigger
                | Self::TriggerOutputs
                | Self::CurrentAction
                | Self::Item
                | Self::Workflow
                | Self::CallbackUrl
        )
    }
}

/// The surroundings of an evaluation.
pub trait Context {
    /// Reads data of the run, or says why it is not available. `name` is empty for a source that takes no name.
    fn read(&mut self, source: Source, name: &str) -> Result<Value, String>;

    /// The current time, in milliseconds since 1970.
    fn now_ms(&mut self) -> i64;

    /// The current time, in units of 100 ns since 1970. Override it if you know the time more precisely.
    fn now_ticks(&mut self) -> i64 {
        self.now_ms().saturating_mul(TICKS_PER_MS)
    }

    /// 64 random bits.
    fn random(&mut self) -> u64;
}

/// A context outside of a run.
#[derive(Clone, Debug, Default)]
pub struct FixedContext {
    pub now_ms: i64,
    /// The state of the random numbers.
    pub seed: u64,
    pub trigger_outputs: Value,
    /// An object with the parameters by name.
    pub parameters: Value,
    /// An object with the app settings by name.
    pub settings: Value,
    /// An object with the variables by name.
    pub variables: Value,
    /// An object with the outputs of actions by name.
    pub outputs: Value,
}

impl Context for FixedContext {
    fn read(&mut self, source: Source, name: &str) -> Result<Value, String> {
        let find = |values: &Value, kind: &str| {
            values.get(name).cloned().ok_or_else(|| format!("{kind} {} has no value", quoted(name)))
        };
        let succeeded = |outputs| Value::object([("outputs", outputs), ("status", "Succeeded".into())]);
        match source {
            Source::Trigger => Ok(succeeded(self.trigger_outputs.clone())),
            Source::TriggerOutputs => Ok(self.trigger_outputs.clone()),
            Source::Action => find(&self.outputs, "action").map(succeeded),
            Source::Outputs => find(&self.outputs, "action"),
            Source::Variable => find(&self.variables, "variable"),
            Source::Parameter => find(&self.parameters, "parameter"),
            Source::AppSetting => find(&self.settings, "app setting"),
            _ => Err("this function is available only inside a run".to_owned()),
        }
    }

    fn now_ms(&mut self) -> i64 {
        self.now_ms
    }

    /// SplitMix64.
    fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.seed ^ (self.seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

impl FixedContext {
    /// The same context at a time that is more precise than `now_ms`, in ticks since 1970.
    pub fn at_ticks(self, ticks: i64) -> impl Context {
        AtTicks(self, ticks)
    }
}

struct AtTicks(FixedContext, i64);

impl Context for AtTicks {
    fn read(&mut self, source: Source, name: &str) -> Result<Value, String> {
        self.0.read(source, name)
    }

    fn now_ms(&mut self) -> i64 {
        self.1 / TICKS_PER_MS
    }

    fn now_ticks(&mut self) -> i64 {
        self.1
    }

    fn random(&mut self) -> u64 {
        self.0.random()
    }
}
