//! The imports for which Confluent's serializers register no reference. Those in `google/protobuf`
//! come from `prost-reflect`.

/// The declarations of a file.
pub(super) fn source(path: &str) -> Option<String> {
    let (directory, name) = path.strip_suffix(".proto")?.rsplit_once('/')?;
    let (package, import, body) = match (directory, name) {
        ("google/type", _) => {
            let import = match name {
                "color" => Some("wrappers"),
                "datetime" => Some("duration"),
                "interval" => Some("timestamp"),
                _ => None,
            };
            ("google.type", import, google_type(name)?)
        }
        ("confluent/type" | "confluent/types", "decimal") => (
            "confluent.type",
            None,
            message("Decimal", "bytes value, uint32 precision, int32 scale"),
        ),
        ("confluent", "meta") => {
            let targets = [
                ("File", "file"),
                ("Message", "message"),
                ("Field", "field"),
                ("Enum", "enum"),
                ("EnumValue", "enum_value"),
            ];
            let extensions = targets.map(|(target, name)| {
                format!("extend google.protobuf.{target}Options {{ Meta {name}_meta = 1088; }}")
            });
            let meta = message(
                "Meta",
                "string doc, map<string,string> params, repeated string tags",
            );
            ("confluent", Some("descriptor"), meta + &extensions.concat())
        }
        _ => return None,
    };
    let import = import.map_or_else(String::new, |name| {
        format!("import \"google/protobuf/{name}.proto\";")
    });
    Some(format!(
        "syntax = \"proto3\"; package {package}; {import} {body}"
    ))
}

fn numbered(items: &str, first: u32) -> String {
    (first..)
        .zip(items.split(", "))
        .map(|(number, item)| format!("{item} = {number}; "))
        .collect()
}

fn message(name: &str, fields: &str) -> String {
    format!("message {name} {{ {} }}", numbered(fields, 1))
}

fn enumeration(name: &str, values: &str) -> String {
    format!("enum {name} {{ {} }}", numbered(values, 0))
}

fn google_type(name: &str) -> Option<String> {
    const DATE: &str = "int32 year, int32 month, int32 day";
    const TIME: &str = "int32 hours, int32 minutes, int32 seconds, int32 nanos";
    Some(match name {
        "calendar_period" => enumeration(
            "CalendarPeriod",
            "CALENDAR_PERIOD_UNSPECIFIED, DAY, WEEK, FORTNIGHT, MONTH, QUARTER, HALF, YEAR",
        ),
        "color" => message(
            "Color",
            "float red, float green, float blue, google.protobuf.FloatValue alpha",
        ),
        "date" => message("Date", DATE),
        "datetime" => format!(
            "message DateTime {{ {} {} oneof time_offset {{ {} }} }} {}",
            numbered(DATE, 1),
            numbered(TIME, 4),
            numbered("google.protobuf.Duration utc_offset, TimeZone time_zone", 8),
            message("TimeZone", "string id, string version"),
        ),
        "dayofweek" => enumeration(
            "DayOfWeek",
            "DAY_OF_WEEK_UNSPECIFIED, MONDAY, TUESDAY, WEDNESDAY, THURSDAY, FRIDAY, SATURDAY, SUNDAY",
        ),
        "decimal" => message("Decimal", "string value"),
        "expr" => message(
            "Expr",
            "string expression, string title, string description, string location",
        ),
        "fraction" => message("Fraction", "int64 numerator, int64 denominator"),
        "interval" => message(
            "Interval",
            "google.protobuf.Timestamp start_time, google.protobuf.Timestamp end_time",
        ),
        "latlng" => message("LatLng", "double latitude, double longitude"),
        "localized_text" => message("LocalizedText", "string text, string language_code"),
        "money" => message("Money", "string currency_code, int64 units, int32 nanos"),
        "month" => enumeration(
            "Month",
            "MONTH_UNSPECIFIED, JANUARY, FEBRUARY, MARCH, APRIL, MAY, JUNE, JULY, AUGUST, \
             SEPTEMBER, OCTOBER, NOVEMBER, DECEMBER",
        ),
        "phone_number" => format!(
            "message PhoneNumber {{ {} oneof kind {{ {} }} string extension = 3; }}",
            message("ShortCode", "string region_code, string number"),
            numbered("string e164_number, ShortCode short_code", 1),
        ),
        "postal_address" => message(
            "PostalAddress",
            "int32 revision, string region_code, string language_code, string postal_code, \
             string sorting_code, string administrative_area, string locality, string sublocality, \
             repeated string address_lines, repeated string recipients, string organization",
        ),
        "quaternion" => message("Quaternion", "double x, double y, double z, double w"),
        "timeofday" => message("TimeOfDay", TIME),
        _ => return None,
    })
}
