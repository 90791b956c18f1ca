-- DSDP, the Distributed Speculative Decoding Protocol, for Wireshark and tshark.
-- Made by `dsdp-conformance dissector` of dsdp @VERSION@. Put it among your personal Lua plugins, or name it with
-- `-X lua_script:FILE`. Clause ids are those of SPEC.md.

local TABLE = @TABLE@

local HEADER, TOKEN = 8, 3 -- bytes
local UINT, BYTES, TEXT, ARRAY, MAP = 0, 2, 3, 4, 5 -- major types of CBOR
local MAJOR = {uint = UINT, bstr = BYTES, tokens = BYTES, tstr = TEXT, uints = ARRAY, records = ARRAY, record = MAP}
local CALLED = {[UINT] = "an integer", [BYTES] = "bytes", [TEXT] = "text", [ARRAY] = "an array", [MAP] = "a map"}
local IN_A_LINE = 16 -- numbers of a list that its folded line shows
local MAX_UNKNOWN = 256 -- keys of one map that are listed; Wireshark gives up on a tree of a million items

local dsdp = Proto("dsdp", "Distributed Speculative Decoding Protocol")

---------------------------------------------------------------- fields

local F = {
  length = ProtoField.uint24("dsdp.length", "length"),
  type = ProtoField.uint8("dsdp.type", "type", base.HEX, TABLE.names.types),
  channel = ProtoField.uint32("dsdp.channel", "channel"),
  payload = ProtoField.bytes("dsdp.payload", "payload"),
  unknown_key = ProtoField.uint64("dsdp.unknown_key", "unknown key"),
  unknown_value = ProtoField.bytes("dsdp.unknown_value", "value"),
}
local E = {
  malformed = ProtoExpert.new("dsdp.malformed", "Not strict CBOR", expert.group.MALFORMED, expert.severity.ERROR),
  invalid = ProtoExpert.new("dsdp.invalid", "Against the message table", expert.group.PROTOCOL, expert.severity.ERROR),
  unknown = ProtoExpert.new("dsdp.unknown", "Unknown and even", expert.group.UNDECODED, expert.severity.WARN),
  cut = ProtoExpert.new("dsdp.cut", "Only a part of the frame is here", expert.group.UNDECODED, expert.severity.WARN),
}

local function proto_field(filter, field)
  if field.kind == "uint" or field.kind == "uints" then
    local new = field.max < 2 ^ 32 and ProtoField.uint32 or ProtoField.uint64
    return new(filter, field.name, base.DEC, TABLE.names[field.names])
  end
  local new = {tokens = ProtoField.uint24, bstr = ProtoField.bytes, tstr = ProtoField.string}
  return (new[field.kind] or ProtoField.none)(filter, field.name)
end

local BY_KEY = {}
for record, fields in pairs(TABLE.records) do
  BY_KEY[record] = {}
  for _, field in ipairs(fields) do
    local filter = "dsdp." .. record:lower() .. "." .. field.name
    field.shown = proto_field(filter, field)
    F[filter], BY_KEY[record][field.key] = field.shown, field
  end
end
dsdp.fields, dsdp.experts = F, E

---------------------------------------------------------------- strict CBOR

-- An item is {major, value, at, inside, stop}, with offsets of its head, its content and what follows it. Arrays and
-- maps have their items at 1, 2 ..., keys and values in turn.

local function refuse(clause, text, at)
  error({clause = clause, text = text, at = at})
end

local SEQUENCES = {
  "^[\0-\127]+", "^[\194-\223][\128-\191]", "^\224[\160-\191][\128-\191]", "^\237[\128-\159][\128-\191]",
  "^[\225-\236\238\239][\128-\191][\128-\191]", "^\240[\144-\191][\128-\191][\128-\191]",
  "^[\241-\243][\128-\191][\128-\191][\128-\191]", "^\244[\128-\143][\128-\191][\128-\191]",
} -- of UTF-8: RFC 3629, section 4

local function check_text(text, at)
  local done = 0
  while done < #text do
    local last
    for _, sequence in ipairs(SEQUENCES) do
      last = last or select(2, text:find(sequence, done + 1))
    end
    done = last or refuse("B-7", "text that is not UTF-8", at + done)
  end
end

local function read_head(data, at, stop)
  if at >= stop then refuse("B-1", "the payload ends where an item belongs", at) end
  local first = data:byte(at + 1)
  local major, info = math.floor(first / 32), first % 32
  if not CALLED[major] then refuse("B-2", "a negative integer, tag, float or simple value", at) end
  if info < 24 then return {major = major, value = info, at = at, inside = at + 1} end
  if info == 31 and major ~= UINT then refuse("B-4", "an indefinite length", at) end
  if info > 27 then refuse("B-1", "reserved additional information", at) end
  local size = ({1, 2, 4, 8})[info - 23]
  if at + 1 + size > stop then refuse("B-1", "the payload ends within a head", at) end
  local value = size == 8 and 0.0 or 0 -- eight bytes would overflow an integer of Lua 5.3
  for place = at + 2, at + 1 + size do value = value * 256 + data:byte(place) end
  if value < (size == 1 and 24 or 2 ^ (4 * size)) then refuse("B-4", "not the shortest form", at) end
  return {major = major, value = value, at = at, inside = at + 1 + size}
end

-- Numbers of Lua lose the last bits of large keys; their bytes do not.
local function ascends(data, before, key)
  if before.value ~= key.value then return before.value < key.value end
  for place = 1, key.inside - key.at do
    local old, new = data:byte(before.at + place), data:byte(key.at + place)
    if old ~= new then return old < new end
  end
  return false
end

local function read_item(data, at, stop, depth)
  local item = read_head(data, at, stop)
  item.stop = item.inside
  if item.major == BYTES or item.major == TEXT then
    if item.value > stop - item.inside then refuse("B-1", "the payload ends within a string", at) end
    item.stop = item.inside + item.value
    if item.major == TEXT then check_text(data:sub(item.inside + 1, item.stop), item.inside) end
  elseif item.major ~= UINT then
    if depth == 0 then refuse("B-5", "nested too deeply", at) end
    for _ = 1, item.value do
      if item.major == MAP then
        local key = read_head(data, item.stop, stop)
        if key.major ~= UINT then refuse("B-3", "a key that is no unsigned integer", key.at) end
        if #item > 0 and not ascends(data, item[#item - 1], key) then refuse("B-3", "keys do not ascend", key.at) end
        key.stop, item.stop, item[#item + 1] = key.inside, key.inside, key
      end
      item[#item + 1] = read_item(data, item.stop, stop, depth - 1)
      item.stop = item[#item].stop
    end
  end
  return item
end

local function read_map(data, at, stop)
  local item = read_item(data, at, stop, TABLE.max_depth)
  if item.stop < stop then refuse("B-6", "bytes follow the item", item.stop) end
  if item.major ~= MAP then refuse("B-8", "the item is " .. CALLED[item.major] .. ", not a map", at) end
  return item
end

---------------------------------------------------------------- records

-- In what follows, `bytes` is {tvb, data}: what Wireshark gave us, and the same as a string.

local function whole(bytes, item) return bytes.tvb(item.at, item.stop - item.at) end
local function content(bytes, item) return bytes.tvb(item.inside, item.stop - item.inside) end

local function exact(bytes, item)
  return item.inside == item.at + 1 and UInt64(item.value) or bytes.tvb(item.at + 1, item.stop - item.at - 1):uint64()
end

-- Why an item is not of its field's kind or not within its bounds (R-5); nil if it is.
local function fault_of(field, item)
  local major = MAJOR[field.kind]
  if item.major ~= major then return CALLED[item.major] .. " in the place of " .. CALLED[major] end
  if major == MAP then return nil end
  local size = item.value
  if field.kind == "tokens" then
    if size % TOKEN ~= 0 then return "a length that is no multiple of three" end
    size = size / TOKEN
  end
  local low = field.min_items or field.min_bytes or field.min or 0
  local high = field.max_items or field.max_bytes or field.max
  if size < low or size > high then
    return string.format("%s %.0f is outside %.0f..%.0f", major == UINT and "value" or "length", size, low, high)
  end
end

local function named(field, number)
  return field.names and TABLE.names[field.names][number] or string.format("%.0f", number)
end

local function add_list(tree, range, field, count, number_at)
  local first = {}
  for place = 1, math.min(count, IN_A_LINE) do first[place] = named(field, number_at(place)) end
  local more = count > IN_A_LINE and " ..." or ""
  return tree:add(range, string.format("%s (%.0f): %s%s", field.name, count, table.concat(first, " "), more))
end

local add_record, add_payload

local function add_field(tree, bytes, field, item)
  local fault = fault_of(field, item)
  if fault then
    tree:add_tvb_expert_info(E.invalid, whole(bytes, item), "R-5: " .. field.name .. ": " .. fault)
  elseif field.kind == "uint" then
    tree:add(field.shown, whole(bytes, item), field.max < 2 ^ 32 and item.value or exact(bytes, item))
  elseif field.kind == "tstr" then
    tree:add(field.shown, whole(bytes, item), content(bytes, item):string(ENC_UTF_8))
  elseif field.kind == "bstr" then
    local shown = tree:add(field.shown, content(bytes, item))
    if field.record then add_payload(shown, bytes, item.inside, item.stop, field.record) end
  elseif field.kind == "tokens" then
    local function token(place) return bytes.tvb(item.inside + TOKEN * (place - 1), TOKEN) end
    local count = item.value / TOKEN
    local list = add_list(tree, whole(bytes, item), field, count, function(place) return token(place):uint() end)
    for place = 1, count do list:add(field.shown, token(place)) end
  elseif field.kind == "uints" then
    local list = add_list(tree, whole(bytes, item), field, #item, function(place) return item[place].value end)
    local one = {kind = "uint", name = field.name, shown = field.shown, max = field.max}
    for _, each in ipairs(item) do add_field(list, bytes, one, each) end
  elseif field.kind == "records" then
    local one = {kind = "record", name = field.name, shown = field.shown, record = field.record}
    for _, each in ipairs(item) do add_field(tree, bytes, one, each) end
  else
    add_record(tree:add(field.shown, whole(bytes, item)), bytes, field.record, item)
  end
end

local function add_unknown(tree, bytes, record, key, value)
  local shown = tree:add(F.unknown_key, whole(bytes, key), exact(bytes, key))
  shown:add(F.unknown_value, whole(bytes, value))
  if TABLE.closed[record] then
    shown:add_proto_expert_info(E.unknown, record .. " takes no unknown key, whether even or odd")
  elseif bytes.tvb(key.stop - 1, 1):uint() % 2 == 0 then
    shown:add_proto_expert_info(E.unknown, "R-1: a receiver that does not know this even key refuses the message")
  else
    shown:append_text(record == "HELLO" and TABLE.grease_keys[key.value] and " (grease)" or " (ignored)")
  end
end

function add_record(tree, bytes, record, map)
  local seen, unknown = {}, 0
  for place = 1, #map, 2 do
    local key, value = map[place], map[place + 1]
    local field = BY_KEY[record][key.value]
    if field then
      seen[field] = true
      add_field(tree, bytes, field, value)
    else
      unknown = unknown + 1
      if unknown <= MAX_UNKNOWN then add_unknown(tree, bytes, record, key, value) end
    end
  end
  if unknown > MAX_UNKNOWN then tree:add(string.format("%.0f more unknown keys", unknown - MAX_UNKNOWN)) end
  for _, field in ipairs(TABLE.records[record]) do
    if not (seen[field] or field.optional) then
      tree:add_proto_expert_info(E.invalid, "R-4: " .. field.name .. " is missing")
    end
  end
end

-- `record` is nil for a message of an unknown type, which has to be a map all the same.
function add_payload(tree, bytes, at, stop, record)
  local read, found = pcall(read_map, bytes.data, at, stop)
  if read and record then return add_record(tree, bytes, record, found) end
  if not read and type(found) ~= "table" then error(found) end
  local shown = tree:add(F.payload, bytes.tvb(at, stop - at))
  if not read then
    local text = string.format("%s: %s (byte %.0f)", found.clause, found.text, found.at - at)
    shown:add_proto_expert_info(E.malformed, text)
  end
end

---------------------------------------------------------------- frames

-- Shows a frame, or as much of it as there is, and returns what the packet list says of it.
local function add_frame(tree, bytes, frame)
  local shown = tree:add(dsdp, frame)
  if frame:len() < HEADER then
    shown:add_proto_expert_info(E.cut)
    return "[cut]"
  end
  local length, code, channel = frame:range(0, 3), frame:range(3, 1), frame:range(4, 4)
  local name = TABLE.names.types[code:uint()] or string.format("type 0x%02x", code:uint())
  shown:append_text(string.format(", %s on channel %.0f", name, channel:uint()))
  shown:add(F.length, length)
  local kind, message = shown:add(F.type, code), TABLE.messages[code:uint()]
  shown:add(F.channel, channel)
  if not message and code:uint() % 2 == 0 then
    kind:add_proto_expert_info(E.unknown, "R-1: a receiver that does not know this even type ends the connection")
  end
  if frame:len() < HEADER + length:uint() then
    shown:add_proto_expert_info(E.cut)
    return name .. " [cut]"
  end
  add_payload(shown, bytes, frame:offset() + HEADER, frame:offset() + frame:len(), message)
  return channel:uint() == 0 and name or string.format("%s[%.0f]", name, channel:uint())
end

function dsdp.dissector(tvb, pinfo, tree)
  local at, stop, said = 0, tvb:len(), {}
  local bytes = {tvb = tvb, data = stop > 0 and tvb:raw(0, stop)}
  while at < stop do
    local left = stop - at
    local size = left >= HEADER and HEADER + tvb(at, 3):uint() or nil
    -- What a snapshot length has cut off will not come.
    if (not size or size > left) and pinfo.can_desegment > 0 and stop == tvb:reported_len() then
      pinfo.desegment_offset, pinfo.desegment_len = at, size and size - left or DESEGMENT_ONE_MORE_SEGMENT
      break
    end
    size = math.min(size or left, left)
    said[#said + 1] = add_frame(tree, bytes, tvb(at, size))
    at = at + size
  end
  if #said > 0 then
    -- The fence keeps this when a further TLS record of the same packet is dissected.
    pinfo.cols.protocol = "DSDP"
    pinfo.cols.info:set(table.concat(said, " ") .. " ")
    pinfo.cols.info:fence()
  end
  return stop
end

for _, name in ipairs(TABLE.alpn) do DissectorTable.get("tls.alpn"):add(name, dsdp) end
DissectorTable.get("tcp.port"):add_for_decode_as(dsdp)
-- Wireshark finds TLS on other ports by itself, but takes the default ones for those of the game Tibia.
for _, port in ipairs(TABLE.ports) do DissectorTable.get("tcp.port"):add(port, Dissector.get("tls")) end
