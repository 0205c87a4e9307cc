//! `/config` and `/mode`. A scope is a subject, or `None` for the whole registry.

use serde_json::{Value, json};
use timberline_schema::excerpt;

use super::{Call, Outcome};
use crate::access::Right;
use crate::error::{Error, Result, fail};
use crate::record::{Key, number};
use crate::request::parse_body;
use crate::settings::{
    Config, DEFAULT_LEVEL, IMPORT, LEVEL, LEVELS, MODES, one_of, unknown_setting,
};

fn owned(scope: Option<&str>) -> Option<String> {
    scope.map(str::to_owned)
}

impl Call<'_> {
    fn require_change(&self, scope: Option<&str>) -> Result<()> {
        self.access
            .require(scope.map_or(Right::Administer, Right::Configure))
    }

    /// The subject, if its own setting is wanted.
    fn require_read<'a>(&self, scope: Option<&'a str>) -> Result<Option<&'a str>> {
        if let Some(subject) = scope.filter(|subject| !self.access.may(Right::Configure(subject))) {
            self.access.require(Right::Read(subject))?;
        }
        Ok(scope.filter(|_| !self.request.flag("defaultToGlobal")))
    }

    pub(super) fn config(&self, scope: Option<&str>) -> Result<Value> {
        let own = self.state.configs.get(&owned(scope));
        match (self.require_read(scope)?, own) {
            (Some(subject), None) => fail!(
                NO_CONFIG,
                "Subject '{}' has no compatibility level of its own",
                excerpt(subject)
            ),
            (Some(_), Some(own)) => Ok(own.clone().into()),
            (None, _) => {
                let mut config = Config::from_iter([(LEVEL.to_owned(), DEFAULT_LEVEL.into())]);
                config.extend(
                    self.state
                        .configs
                        .get(&None)
                        .into_iter()
                        .chain(own)
                        .flat_map(Config::clone),
                );
                Ok(config.into())
            }
        }
    }

    pub(super) fn set_config(&self, scope: Option<&str>) -> Result<Outcome> {
        self.require_change(scope)?;
        let json = parse_body(self.body)?;
        if let Some(name) = json.as_object().and_then(unknown_setting) {
            fail!(
                NOT_PERMITTED,
                "The setting `{}` is not supported",
                excerpt(name)
            );
        }
        let mut config = self
            .state
            .configs
            .get(&owned(scope))
            .cloned()
            .unwrap_or_default();
        let mut response = json!({});
        if let Some(normalize) = json["normalize"].as_bool() {
            config.insert("normalize".to_owned(), normalize.into());
            response["normalize"] = normalize.into();
        }
        match one_of(&LEVELS, &json["compatibility"]) {
            Some(level) => {
                config.insert(LEVEL.to_owned(), level.into());
                response["compatibility"] = level.into();
            }
            None if json["compatibility"].is_null() && json["normalize"].is_boolean() => {}
            None => fail!(
                INVALID_LEVEL,
                "Invalid compatibility level: `compatibility` must be one of {}",
                LEVELS.join(", ")
            ),
        }
        self.check_writable(scope)?;
        scope.map_or(Ok(()), |subject| self.check_addable(subject))?;
        Ok(Outcome::after(
            self.state
                .records(&Key::Config(owned(scope)), Some(config.into())),
            &response,
        ))
    }

    pub(super) fn delete_config(&self, scope: Option<&str>) -> Result<Outcome> {
        self.require_change(scope)?;
        let previous = self
            .config(scope)
            .map_err(|_| Error::no_subject(scope.unwrap_or_default()))?;
        self.check_writable(scope)?;
        Ok(Outcome::after(
            self.state.records(&Key::Config(owned(scope)), None),
            &previous,
        ))
    }

    /// The highest ID, without those of the import in progress.
    fn used_id(&self) -> i32 {
        match self.state.mode(None) {
            IMPORT if self.request.highest_id <= self.state.highest_id => {
                self.state.highest_before_import
            }
            _ => self.state.highest_id.max(self.request.highest_id),
        }
    }

    /// The highest ID that has a schema, without those of the import in progress.
    fn kept_id(&self) -> i32 {
        match self.state.mode(None) {
            IMPORT => self.state.kept_before_import,
            _ => self.state.schemas.keys().copied().max().unwrap_or(0),
        }
    }

    pub(super) fn mode(&self, scope: Option<&str>) -> Result<Value> {
        let mode = match (
            self.require_read(scope)?,
            self.state.modes.get(&owned(scope)),
        ) {
            (Some(subject), None) => fail!(
                NO_MODE,
                "Subject '{}' has no mode of its own",
                excerpt(subject)
            ),
            (Some(_), Some(own)) => own,
            (None, _) => self.state.mode(scope),
        };
        let mut json = json!({"mode": mode});
        if self.request.flag("fetchMaxId") {
            json["maxId"] = self.used_id().into();
            json["keptId"] = self.kept_id().into();
        }
        Ok(json)
    }

    pub(super) fn set_mode(&self, scope: Option<&str>) -> Result<Outcome> {
        self.require_change(scope)?;
        let json = parse_body(self.body)?;
        let Some(mode) = one_of(&MODES, &json["mode"]) else {
            fail!(
                INVALID_MODE,
                "Invalid mode: `mode` must be one of {}",
                MODES.join(", ")
            );
        };
        if let Some(subject) = scope.filter(|_| !self.state.modes.contains_key(&owned(scope))) {
            self.check_addable(subject)?;
        }
        let response = json!({"mode": mode});
        let mut value = response.clone();
        if (scope, mode) == (None, IMPORT) && self.used_id() > 0 {
            value["usedId"] = self.used_id().into();
            value["keptId"] = self.kept_id().into();
        }
        let mut records = self.state.records(&Key::Mode(owned(scope)), Some(value));
        if mode == IMPORT {
            self.access.require(Right::Administer)?;
            let has_schemas = scope.map_or_else(
                || self.state.summary().subjects > 0,
                |subject| self.latest(subject, false).is_ok(),
            );
            if has_schemas && self.state.mode(scope) != IMPORT && !self.request.flag("force") {
                fail!(
                    NOT_PERMITTED,
                    "There are schemas already, so an import must be forced"
                );
            }
            // The source may have deleted the schemas with its highest IDs.
            if let Ok(id) = number(&json, "maxId") {
                records.extend(self.state.reserve(id));
            }
        }
        Ok(Outcome::after(records, &response))
    }

    pub(super) fn delete_mode(&self, scope: Option<&str>) -> Result<Outcome> {
        self.require_change(scope)?;
        let previous = self
            .mode(scope)
            .map_err(|_| Error::no_subject(scope.unwrap_or_default()))?;
        Ok(Outcome::after(
            self.state.records(&Key::Mode(owned(scope)), None),
            &previous,
        ))
    }
}
