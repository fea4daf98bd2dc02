//! Merges flag values from all sources by precedence, and provides typed access to them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::UsageError;
use super::table::{self, Flag, State};
use super::{hints, values};

#[derive(Clone, Debug)]
pub(super) struct Setting {
    pub flag: &'static Flag,
    pub value: OsString,
    pub layer: Layer,
    /// A clause for error messages, such as "ETCD_NAME is set". Empty for the command line.
    pub origin: String,
}

impl Setting {
    pub(super) fn source(&self) -> String {
        self.layer.spell(self.flag)
    }

    /// Whether this is an `ETCD_*` variable for a flag that etcd has.
    pub(super) fn is_etcds_variable(&self) -> bool {
        self.layer == Layer::Etcd && self.flag.state != State::Own
    }

    pub(super) fn masked_value(&self) -> &OsStr {
        if self.flag.is_secret() {
            OsStr::new("***")
        } else {
            &self.value
        }
    }
}

/// A source of flags. Later variants override earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layer {
    /// `QUORATE_DEFAULT_*`, for images and service units, which must not override a user's file.
    Default,
    File,
    Etcd,
    Quorate,
    CommandLine,
}

impl Layer {
    pub(super) const fn prefix(self) -> &'static str {
        match self {
            Self::Default => "QUORATE_DEFAULT_",
            Self::File => "",
            Self::Etcd => "ETCD_",
            Self::Quorate => "QUORATE_",
            Self::CommandLine => "--",
        }
    }

    pub(super) fn spell(self, flag: &Flag) -> String {
        let name = format!("{}{}", self.prefix(), flag.name);
        if self.is_environment() {
            name.to_ascii_uppercase().replace('-', "_")
        } else {
            name
        }
    }

    const fn is_environment(self) -> bool {
        matches!(self, Self::Default | Self::Etcd | Self::Quorate)
    }
}

/// Flags for which an empty value also cancels the value of a lower layer.
const CLEARABLE: [&str; 5] = [
    "discovery",
    "discovery-endpoints",
    "discovery-token",
    "discovery-srv",
    "discovery-srv-name",
];

/// The values of all flags. The accessors panic on a name that is not in the flag table, which
/// would break every start.
#[derive(Clone, Debug, Default)]
pub(super) struct Flags {
    /// The setting in effect for each flag that is set, by the flag's current name.
    current: BTreeMap<&'static str, Setting>,
    overridden: Vec<Setting>,
    empty: BTreeSet<&'static str>,
}

impl Flags {
    /// Adds one value. Within a layer the last one counts, but an alias is an error, and so are two
    /// keys of a file that disagree. An empty value counts as not given, except for boolean,
    /// refused and `CLEARABLE` flags.
    pub(super) fn add(&mut self, setting: Setting) -> Result<(), UsageError> {
        let (flag, name) = (setting.flag, setting.flag.current_name());
        let clears = CLEARABLE.contains(&name) || flag.state == State::Refused;
        if setting.value.is_empty() && !flag.is_switch() && !clears {
            self.empty.insert(name);
            return Ok(());
        }
        let layer = setting.layer;
        if self
            .current
            .get(name)
            .is_some_and(|other| other.layer > layer)
        {
            self.overridden.push(setting);
            return Ok(());
        }
        match self.current.insert(name, setting) {
            Some(other) if other.layer < layer => self.overridden.push(other),
            Some(other) if other.flag.name != flag.name => {
                return Err(UsageError::new(format!(
                    "--{} and --{} are aliases; use only --{name}",
                    other.flag.name, flag.name
                )));
            }
            Some(other) if layer == Layer::File && other.value != self.current[name].value => {
                return Err(UsageError::new(format!(
                    "{}, and {} with another value; remove one",
                    other.origin, self.current[name].origin
                )));
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.current.remove(name);
    }

    /// The settings in effect.
    pub(super) fn given(&self) -> impl Iterator<Item = &Setting> {
        self.current.values()
    }

    /// The setting in effect for a flag.
    pub(super) fn setting(&self, name: &str) -> Option<&Setting> {
        self.current.get(name)
    }

    /// A copy in which `setting` is in effect, whatever its layer.
    pub(super) fn with(&self, setting: &Setting) -> Self {
        let mut copy = self.clone();
        (copy.current).insert(setting.flag.current_name(), setting.clone());
        copy
    }

    /// The settings of the configuration file alone.
    pub(super) fn of_file(&self) -> Self {
        let all = self.overridden.iter().chain(self.given());
        let in_file = all.filter(|it| it.layer == Layer::File);
        Self {
            current: (in_file.map(|it| (it.flag.current_name(), it.clone()))).collect(),
            ..Self::default()
        }
    }

    pub(super) fn overridden(&self, name: &'static str) -> impl Iterator<Item = &Setting> {
        self.overridden
            .iter()
            .filter(move |setting| setting.flag.current_name() == name)
    }

    pub(super) fn in_layer(&self, name: &'static str, layer: Layer) -> Option<&Setting> {
        self.overridden(name)
            .chain(self.current.get(name))
            .find(|setting| setting.layer == layer)
    }

    pub(super) fn set_by_variable(&self, name: &str) -> Option<&Setting> {
        let setting = self.current.get(name);
        setting.filter(|setting| setting.layer.is_environment())
    }

    /// The scheme for a `HOST:PORT` value. As in etcd 2, a certificate implies TLS.
    pub(super) fn implied_scheme(&self, name: &str) -> &'static str {
        let side = if name.contains("peer") { "peer-" } else { "" };
        if self.is_given(&format!("{side}cert-file")) {
            "https"
        } else {
            "http"
        }
    }

    /// The warning about empty flags.
    pub(super) fn warning(&self) -> Option<String> {
        let names = Vec::from_iter(self.empty.iter().copied()).join(" --");
        (!names.is_empty()).then(|| format!("ignoring empty flags: --{names}"))
    }

    /// Validates each value on its own, once all are added, and gives each `HOST:PORT` alias its
    /// scheme. Returns the names of ignored flags.
    pub(super) fn validate(&mut self) -> Result<Vec<&'static str>, UsageError> {
        self.current
            .retain(|name, given| !(given.value.is_empty() && CLEARABLE.contains(name)));
        // An image's default for the advertised URLs would contradict the file's listen URLs.
        let is_default = |setting: &Setting| setting.layer == Layer::Default;
        if self.in_layer("listen-client-urls", Layer::File).is_some() {
            self.current
                .retain(|&name, given| !(name == "advertise-client-urls" && is_default(given)));
        }
        let [clients, peers] = ["client", "peer"].map(|side| self.implied_scheme(side));
        let mut ignored_flags = Vec::new();
        for (name, given) in &mut self.current {
            match given.flag.state {
                State::Ignored => ignored_flags.push(given.flag.name),
                State::Refused => check_refused(given)?,
                State::Supported | State::Own | State::Renamed(_) => check_value(name, given)?,
                State::Address(_) => {
                    check_value(name, given)?;
                    let scheme = if name.contains("peer") {
                        peers
                    } else {
                        clients
                    };
                    let address = given.value.to_string_lossy();
                    given.value = format!("{scheme}://{address}").into();
                }
            }
        }
        Ok(ignored_flags)
    }

    pub(super) fn is_given(&self, name: &str) -> bool {
        self.current.contains_key(name)
    }

    pub(super) fn text(&self, name: &str) -> &str {
        let given = self
            .current
            .get(name)
            .and_then(|given| given.value.to_str());
        given.unwrap_or(table_entry(name).default)
    }

    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        self.current
            .get(name)
            .map(|given| PathBuf::from(&given.value))
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        values::boolean(self.text(name)) == Ok(true)
    }

    /// Maps an enumerated flag's value to one of `meanings`, which are in the table's order.
    pub(super) fn one_of<T, const N: usize>(&self, name: &str, meanings: [T; N]) -> T {
        let mut words = table_entry(name)
            .words()
            .expect("the flag has a list of values");
        let position = words.position(|word| word == self.text(name));
        let position = position.expect("a value that was checked");
        let meaning = meanings.into_iter().nth(position);
        meaning.expect("each listed value has a meaning")
    }

    pub(super) fn read<T>(
        &self,
        name: &str,
        read: fn(&str) -> Result<T, String>,
    ) -> Result<T, UsageError> {
        let value = self.text(name);
        read(value).map_err(|why| UsageError::new(format!("--{name}={value}: {why}")))
    }

    /// Like [`Self::read`], but zero selects the default.
    pub(super) fn read_nonzero<T: Default + PartialEq>(
        &self,
        name: &str,
        read: fn(&str) -> Result<T, String>,
    ) -> Result<T, UsageError> {
        let value = self.read(name, read)?;
        if value == T::default() {
            return Self::default().read(name, read);
        }
        Ok(value)
    }

    pub(super) fn read_given<T>(
        &self,
        name: &str,
        read: fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, UsageError> {
        let given = self.is_given(name).then(|| self.read(name, read));
        given.transpose()
    }

    pub(super) fn number<T: TryFrom<u64>>(
        &self,
        name: &str,
        read: fn(&str) -> Result<u64, String>,
        range: RangeInclusive<u64>,
    ) -> Result<T, UsageError> {
        let number = self.read(name, read)?;
        let (least, most) = range.into_inner();
        if number < least {
            return Err(UsageError::new(format!(
                "--{name} must be at least {least}"
            )));
        }
        match T::try_from(number) {
            Ok(converted) if number <= most => Ok(converted),
            Ok(_) | Err(_) => Err(UsageError::new(format!("--{name} must be at most {most}"))),
        }
    }

    pub(super) fn origins(&self) -> Origins {
        let outside_command_line = self
            .current
            .iter()
            .filter(|(_, given)| !given.origin.is_empty());
        Origins(
            outside_command_line
                .map(|(&name, given)| (name, given.origin.clone()))
                .collect(),
        )
    }
}

fn table_entry(name: &str) -> &'static Flag {
    table::find(name).expect("a flag of the table")
}

fn check_refused(given: &Setting) -> Result<(), UsageError> {
    let flag = given.flag;
    let value = given.value.to_string_lossy();
    let is_default = if flag.is_switch() {
        values::boolean(&value) == values::boolean(flag.default)
    } else {
        value == flag.default
    };
    if value.is_empty() || is_default {
        return Ok(());
    }
    let only = match flag.default {
        "" => String::new(),
        default => format!("; only {default} is accepted"),
    };
    let (name, why) = (flag.name, flag.text);
    let text = format!("--{name}={value} is refused: {why}{only}");
    Err(UsageError::new(text))
}

fn check_value(name: &str, given: &Setting) -> Result<(), UsageError> {
    let flag = table_entry(name);
    let invalid = |why: &str| {
        let value = given.masked_value().to_string_lossy();
        Err(UsageError::new(format!("--{name}={value}: {why}")))
    };
    if given.value.is_empty() {
        return Err(UsageError::new(format!("--{name} needs a value")));
    }
    let Some(value) = given.value.to_str() else {
        return if flag.is_path() {
            Ok(())
        } else {
            invalid("invalid UTF-8")
        };
    };
    // A password may contain quotes and dollar signs.
    if !flag.is_secret()
        && let Some(why) = hints::quoting_mistake(value, flag.is_path())
    {
        return invalid(&why);
    }
    if flag.is_switch()
        && let Err(why) = values::boolean(value)
    {
        return invalid(&why);
    }
    if let Some(mut words) = flag.words()
        && words.all(|word| word != value)
    {
        let words = flag.takes.replace('|', ", ");
        return invalid(&format!("expected one of {words}"));
    }
    Ok(())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origins(BTreeMap<&'static str, String>);

impl Origins {
    pub(super) fn name(&self, error: UsageError) -> UsageError {
        let found = BTreeSet::from_iter(error.flags().filter_map(|it| self.0.get(it.name)));
        if found.is_empty() {
            return error;
        }
        let found: Vec<_> = found.into_iter().map(String::as_str).collect();
        UsageError(format!("{} ({})", error.0, found.join("; ")))
    }
}
