-- Reads and watches. Their functions are stable, so each call sees one snapshot.
--
-- The functions that clients call turn off scans of whole tables. A connection keeps its plans, and a plan that was
-- made for an empty table would stay in use when the table is large.
--
-- They also limit their waits for locks, to less than the second after which a client may replace a silent connection.
-- Closing a socket does not end a backend that waits, so retries would use up the server's connections.

-- Changes with every start of the server, on a promoted standby, and in tables that were restored from a dump.
create or replace function raftstate.server_signature() returns text language sql stable as $$
    select extract(epoch from pg_postmaster_start_time())::text || ' ' || pg_relation_filepath('raftstate.log')
$$;

-- Returns how many times a key counts in the limits on keys, so that these limit their bytes, too.
create or replace function raftstate.key_weight(key bytea) returns int language sql immutable as $$
    select (length(key) - 1) / 480 + 1
$$;

-- Returns whether a lease has lost only a part of its keys so far; see `end_lease`.
create or replace function raftstate.is_lease_ending() returns bool language plpgsql stable as $$
begin
    return exists (select from raftstate.leases where due = 'epoch');
end $$;

-- Returns the leases whose last renewal seems to come after `moment`. The index `leases_renewed` finds them.
-- Leases of over a day are left out: no restart renews them, so they would end early if a crash emptied `cuts`.
create or replace function raftstate.leases_ahead(moment timestamptz) returns setof raftstate.leases
language sql stable as $$
    select * from raftstate.leases
    where timezone('UTC', due) - ttl_ms * interval '1 ms' > timezone('UTC', moment) and ttl_ms <= 86400000
$$;

-- Returns the state of the store. Raises RS001 if the store lacks a revision that the client has seen.
create or replace function raftstate.head(seen raftstate.seen) returns raftstate.head language plpgsql stable as $$
declare
    head raftstate.head;
    moment timestamptz := clock_timestamp();
begin
    select store, epoch,
        case when confirmed >= erased and is_same_server then confirmed else 0 end,
        (select max(id) from raftstate.log) >> 24, compacted, swept,
        coalesce(ceil(1000 * date_part('epoch', (select min(due) from raftstate.leases) - clock_timestamp())), 1e9),
        confirmed is null or not is_same_server,
        now() not between swept_at - interval '2 s' and swept_at + interval '2 s', 1
    into head
    from (
        select *, (select max(revision) from raftstate.confirmed) as confirmed,
            signature = raftstate.server_signature() as is_same_server
        from raftstate.meta offset 0
    ) state;
    if head.last > head.revision then
        head.needed := coalesce((select max(revision) from raftstate.unconfirmed), 1);
    end if;
    if head.lease_due_ms < 0 then
        if raftstate.is_lease_ending() then
            head.needed := 1::int8 << 39;  -- above all others: the revision of its last part is not known yet
        end if;
    elsif exists (select from raftstate.leases_ahead(moment)) then
        -- The clock was set back. This makes readers and watches of every release write, and that cuts the leases.
        if has_table_privilege('raftstate.leases', 'update') then
            head.lease_due_ms := 0;
        end if;
    end if;
    if seen.revision = 0 or seen.epoch = head.epoch and seen.revision <= head.last then
        return head;
    end if;
    if not exists (select from raftstate.past_epochs where epoch = seen.epoch and last >= seen.revision) then
        raise sqlstate 'RS001' using message = 'revision ' || seen.revision || ' is lost';
    end if;
    return head;
end $$;

-- Returns the changes with these ids, in one string. For a negative id, it leaves the value out.
create or replace function raftstate.pack(ids int8[]) returns bytea language plpgsql stable as $$
begin
    return coalesce((
        select string_agg((
            select int8send(wanted) || int8send(prev) || int8send(created) || int8send(version) || int8send(lease)
                || int4send(length(key))
                || int4send(case when value is null then -1 when wanted < 0 then 0 else length(value) end)
                || key || case when wanted < 0 or value is null then '' else value end
            from raftstate.log where id = abs(wanted)
        ), '')
        from unnest(ids) wanted
    ), '');
end $$;

-- Returns the first of these ids whose pairs fit into so many bytes, and at least one.
create or replace function raftstate.fitting(ids int8[], bytes_max int8) returns int8[] language plpgsql stable as $$
begin
    return ids[1:greatest(1, (
        select count(*) from (
            select sum((
                select length(key) + 64 + case when wanted > 0 then coalesce(length(value), 0) else 0 end
                from raftstate.log where id = abs(wanted)
            )) over (rows unbounded preceding) as bytes
            from unnest(ids) wanted
        ) sizes where bytes <= bytes_max
    ))];
end $$;

-- The keys of a range before the change `bound`: those that are unchanged since, and the puts that later changes have
-- replaced. If there are few later changes, it looks at all of them; otherwise at all changes of the range.
create or replace function raftstate.as_of(first_key bytea, range_end bytea, bound int8, is_recent bool)
returns table (key bytea, id int8) language sql stable as $$
    select key, id from raftstate.keys where key >= first_key and key < range_end and id < bound
    union all
    select key, prev from (
        -- `|| ''` and `+ 0` keep the planner from using the other index.
        select key, prev from raftstate.log
        where is_recent and id >= bound and key || '' >= first_key and key || '' < range_end
        union all
        select key, prev from raftstate.log
        where not is_recent and key >= first_key and key < range_end and id + 0 >= bound
    ) later
    where prev between 1 and bound - 1 and (select value is not null from raftstate.log where id = later.prev)
$$;

-- Returns the id of the put that gave a key its value at a revision; null: the key did not exist.
create or replace function raftstate.find(wanted bytea, revision int8, last int8) returns int8
language plpgsql stable as $$
declare
    found_id int8;
begin
    select id into found_id from raftstate.keys where key = wanted;
    if revision < last and (found_id is null or found_id >> 24 > revision) then
        select case when version > 0 and value is not null then id end into found_id from raftstate.log
        where key = wanted and id < (revision + 1) << 24 order by key desc, id desc limit 1;
    end if;
    return found_id;
end $$;

-- Returns the ids of a range in the order that it asks for, and one more than its limit if there are as many.
create or replace function raftstate.ids_of(op raftstate.operation, revision int8, last int8) returns int8[]
language plpgsql stable as $$
declare
    bound int8 := (revision + 1) << 24;
    rows_max int8 := 2 * op.row_limit + 200;
    is_recent bool;
    window_end bytea;
    stop bytea;
    ids int8[];
begin
    if op.sort_by is not null then
        return array(
            select id from (
                select id, log.key, case op.sort_by
                    when 'key' then log.key when 'version' then int8send(version) when 'value' then value
                    when 'create_revision' then int8send(created) else int8send(id >> 24) end as rank
                from raftstate.as_of(op.key, op.range_end, bound, last - revision < 200) join raftstate.log using (id)
            ) ranked
            order by case when op.descending then rank end desc, case when not op.descending then rank end, key
            limit op.row_limit + 1
        );
    elsif revision >= last then
        return array(
            select id from raftstate.keys where key >= op.key and key < op.range_end order by key limit op.row_limit + 1
        );
    end if;
    -- Either the later changes or the range's history may be huge. So it reads only `rows_max` rows of each, and raises
    -- that limit until one of them gives a page. Otherwise a scan's time would grow with the square of its keys.
    loop
        is_recent := (select id from raftstate.log where id >= bound order by id offset rows_max limit 1) is null;
        select key into window_end from raftstate.log
        where not is_recent and key >= op.key and key < op.range_end order by key offset rows_max limit 1;
        -- A page can't reach further than its number of unchanged keys.
        select key || decode('00', 'hex') into stop from raftstate.keys
        where key >= op.key and key < coalesce(window_end, op.range_end) and id < bound
        order by key offset op.row_limit limit 1;
        ids := array(
            select id from raftstate.as_of(op.key, coalesce(stop, window_end, op.range_end), bound, is_recent)
            order by key limit op.row_limit + 1
        );
        if window_end is null or cardinality(ids) > op.row_limit then
            return ids;
        end if;
        rows_max := 4 * rows_max;
    end loop;
end $$;

-- Reads a key or a range at a revision. `last`: the newest revision in the tables.
create or replace function raftstate.select_range(op raftstate.operation, revision int8, last int8, bytes_max int8)
returns raftstate.result language plpgsql stable as $$
declare
    result raftstate.result;
    ids int8[] := '{}';
    size int;
    weight int8;
begin
    if op.range_end is null then
        ids := array_remove(array[raftstate.find(op.key, revision, last)], null);
        result.count := cardinality(ids);
    elsif op.count_only or op.sort_by is not null then
        select count(*), sum(raftstate.key_weight(key)) filter (where op.sort_by is not null) into result.count, weight
        from raftstate.as_of(op.key, op.range_end, (revision + 1) << 24, last - revision < 200);
    end if;
    if op.count_only then
        return result;
    elsif weight > 100000 then
        result.refusal := 'too many to sort';
        return result;
    elsif op.range_end is not null then
        ids := raftstate.ids_of(op, revision, last);
    end if;
    size := cardinality(ids);
    if size > op.row_limit and result.count is null and op.skip_count is null then
        select count(*) into result.count
        from raftstate.as_of(op.key, op.range_end, (revision + 1) << 24, last - revision < 200);
    end if;
    ids := ids[1:op.row_limit];
    if op.keys_only then
        ids := array(select -id from unnest(ids) id);
    end if;
    if cardinality(ids) > (case when op.keys_only then bytes_max / (2048 + 64) else 1 end) then
        ids := raftstate.fitting(ids, bytes_max);
    end if;
    return row(null, case when op.skip_count then 0 else coalesce(result.count, size) end, size > cardinality(ids),
        ids, null, null)::raftstate.result;
end $$;

-- Answers reads at the confirmed revision. If the reply gets large, it answers only the first ones.
create or replace function raftstate.read(message jsonb, out reply json, out pairs bytea) language plpgsql stable
set lock_timeout = '750ms'
set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as $$
declare
    request raftstate.read_request := jsonb_populate_record(null::raftstate.read_request, message);
    head raftstate.head := raftstate.head(request.seen);
    op raftstate.operation;
    result raftstate.result;
    results raftstate.result[] := '{}';
begin
    pairs := '';
    foreach op in array request.reads loop
        exit when head.revision = 0 or length(pairs) > 1 << 20;
        if op.revision not between head.compacted and head.revision then
            result := null;
            result.refusal := 'no revision';
        else
            result := raftstate.select_range(op, coalesce(op.revision, head.revision), head.last, 3 << 20);
        end if;
        if cardinality(result.ids) > 0 then
            pairs := pairs || raftstate.pack(result.ids);
        end if;
        results := array_append(results, result);
    end loop;
    reply := to_json(row(head, results)::raftstate.read_reply);
end $$;

-- Returns the confirmed changes of some ranges, as far as it gets with a limited amount of work.
create or replace function raftstate.changes(message jsonb, out reply json, out pairs bytea) language plpgsql stable
set lock_timeout = '750ms'
set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as $$
declare
    request raftstate.watch_request := jsonb_populate_record(null::raftstate.watch_request, message);
    head raftstate.head := raftstate.head(request.seen);
    next_id int8 := (head.revision + 1) << 24;
    ids int8[] := '{}';
    prev_ids int8[] := '{}';
    bytes int8 := 0;
    change record;
begin
    if request.since < next_id then
        next_id := least(next_id, (select id from raftstate.log where id >= request.since order by id offset 5000 limit 1));
        for change in
            select id, case when request.prev_kv then prev else 0 end as prev,
                length(key) + coalesce(length(value), 0) as size
            from raftstate.log
            where id >= request.since and id < next_id and width_bucket(key, request.bounds) & 1 = 1 order by id
        loop
            if bytes > 2 << 20 then
                next_id := change.id;
                exit;
            end if;
            ids := ids || change.id;
            bytes := bytes + change.size;
            if change.prev > 0 then
                prev_ids := prev_ids || change.prev;
                bytes := bytes + coalesce((select length(key) + length(value) from raftstate.log where id = change.prev), 0);
            end if;
        end loop;
    end if;
    pairs := case when cardinality(ids) > 0 then raftstate.pack(ids || prev_ids) else '' end;
    reply := to_json(row(head, next_id, ids)::raftstate.watch_reply);
end $$;

-- Returns a time by which a revision was made. That is its own time, unless a clock that was ahead has put it into the
-- future. Then it is the time of the next revision that is not in the future, or else the present.
create or replace function raftstate.made_by(revision int8) returns timestamptz language plpgsql stable as $$
declare
    present timestamptz := clock_timestamp();
    made timestamptz := (select at from raftstate.log where id = revision << 24);
    low int8 := revision + 1;
    high int8;
    middle int8;
    stamp timestamptz;
begin
    if made > present then
        made := present;
        high := (select max(id) from raftstate.log) >> 24;
        while low <= high loop
            middle := (low + high) / 2;
            stamp := (select at from raftstate.log where id = middle << 24);
            if stamp > present then
                low := middle + 1;
            else
                made := stamp;
                high := middle - 1;
            end if;
        end loop;
    end if;
    return made;
end $$;

-- Returns the last revision from `low` to `high` that was made at or before a time; `low` - 1 if there is none.
create or replace function raftstate.revision_at(moment timestamptz, low int8, high int8) returns int8
language plpgsql stable as $$
declare
    middle int8;
begin
    while low <= high loop
        middle := (low + high) / 2;
        if raftstate.made_by(middle) <= moment then
            low := middle + 1;
        else
            high := middle - 1;
        end if;
    end loop;
    return high;
end $$;

-- Returns the revision at `time_ms`, the one after it, the oldest and the newest, with their times.
create or replace function raftstate.times(message jsonb, out reply json, out pairs bytea) language plpgsql stable
set lock_timeout = '750ms'
set enable_seqscan = off set jit = off as $$
declare
    head raftstate.head := raftstate.head(jsonb_populate_record(null::raftstate.seen, message -> 'seen'));
    oldest int8 := least(greatest(head.compacted, 1), head.revision);
    moment timestamptz := to_timestamp(((message ->> 'time_ms')::int8 + 0.999) / 1000);
    found_revision int8 := raftstate.revision_at(moment, oldest, head.revision);
begin
    pairs := '';
    reply := json_build_object('head', head, 'points', (
        select coalesce(json_object_agg(name, json_build_object('revision', revision, 'time_ms',
            floor(1000 * extract(epoch from raftstate.made_by(revision)))::int8
        )), '{}')
        from (
            values ('found', found_revision), ('next', found_revision + 1), ('oldest', oldest), ('newest', head.revision)
        ) points (name, revision)
        where revision between oldest and head.revision
    ));
end $$;

-- Returns figures for `status`. Clients ask for it every few seconds, so large tables are estimated, not counted.
create or replace function raftstate.status(message jsonb, out reply json, out pairs bytea) language plpgsql stable
set lock_timeout = '750ms'
set jit = off as $$
declare
    head raftstate.head := raftstate.head(jsonb_populate_record(null::raftstate.seen, message -> 'seen'));
    key_count int8 := (select count(*) from (select from raftstate.keys limit 2000) some_keys);
begin
    if key_count = 2000 then
        select greatest(key_count, reltuples) into key_count from pg_class where oid = 'raftstate.keys'::regclass;
    end if;
    pairs := '';
    reply := json_build_object('head', head, 'figures', json_build_object(
        'version', 'PostgreSQL ' || split_part(current_setting('server_version'), ' ', 1),
        'keys', key_count,
        'leases', (select count(*) from raftstate.leases),
        'sessions', (select count(*) from raftstate.sessions),
        'log_bytes', pg_total_relation_size('raftstate.log'),
        'state_bytes', pg_total_relation_size('raftstate.keys'),
        'wall_clock_ms', floor(1000 * extract(epoch from clock_timestamp()))::int8
    ));
end $$;
