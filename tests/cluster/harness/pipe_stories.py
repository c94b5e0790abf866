"""A shell script for every command that does work or gives a verdict, to run with a closed stdout.

In a story, `ARGUMENTS => CHECK` runs `raftos ARGUMENTS` with the closed stdout. CHECK must fail before that,
and succeed afterwards if the command exits 0. Two words can replace it:

- `FAILS`: the command's verdict is a failure, so it must never exit 0.
- `PRINTS`: the command changes nothing that a client can see, so exit 0 only needs its whole output.

Other lines prepare the next command. `has TEXT ARGUMENTS` searches a command's JSON, `lacks` is its opposite,
and `field KEY ARGUMENTS` prints the first value of a key.
"""

STORIES = {
    "keys": """
        kv put a 1 => raftos kv get a
        kv increment a => has '"value":"2"' kv get a
        kv txn --put b=1 --put c=1 => raftos kv get c
        export EDITOR='sed -i s/1/9/' VISUAL='sed -i s/1/9/'
        kv edit b => has '"value":"9"' kv get b
        kv export keys => test -f keys/c
        kv import keys --prefix copy/ => raftos kv get copy/c
        kv del a => ! raftos kv get a
        lock acquire held --ttl 10m => raftos lock show held
        token=$(field token lock show held)
        lock renew held --token $token --ttl 1h => PRINTS
        lock release held --token $token => ! raftos lock show held
        lock acquire other -- sh -c 'echo a; echo b; exit 3' => FAILS
        printf 'kv ls\\nkv ls\\nkv put last 1\\n' > script; printf 'kv ls\\nkv ls\\nkv get none\\n' > failing
        shell < script => raftos kv get last
        shell < failing => FAILS
        secret set s <<< value => raftos secret get s
        secret rotate => PRINTS
        secret drop-links --yes => PRINTS
        secret rm s => ! raftos secret get s
        python -c 'import raftos; raftos.Client().replicated.open("q", raftos.WorkQueueV3).put("x")'
        replicated rewind q --to 0 --yes => has '"last":0' replicated ls
        replicated rm q --yes => lacks '"q"' replicated ls
    """,
    "files": """
        mkdir tree; for name in a b c; do echo $name > tree/$name; done
        fs mkdir /x /y /z => raftos fs stat /z
        fs put tree/a tree/b tree/c /x/ => raftos fs stat /x/c
        fs cp /x/a /x/b /x/c /y/ => raftos fs stat /y/c
        fs mv /y/a /y/b /y/c /z/ => raftos fs stat /z/c
        mkdir got
        fs get /z/a /z/b /z/c got => diff -r tree got
        fs diff /z/a tree/b => FAILS
        fs sync tree /synced => raftos fs stat /synced/c
        fs sync --down /synced down => diff -r tree down
        raftos fs sync --both tree /both; echo here > tree/a; echo there | raftos fs put - /both/a
        fs sync --both tree /both => FAILS
        fs set /z --keep 3d => has 259200000 fs stat /z
        fs rm /z/a /z/b /z/c => ! raftos fs stat /z/c
        fs restore /z/c => raftos fs stat /z/c
        fs purge /z --yes => lacks /z/a fs ls --deleted /z
        fs warm /x => PRINTS
        fs fsck => PRINTS
    """,
    "backups": """
        echo a | raftos fs put - /d/a; echo b | raftos fs put - /d/b
        backup create store --plaintext => raftos backup verify store
        backup verify store => PRINTS
        backup get store /d copy => test -f copy/b
        raftos fs rm /d/a /d/b
        backup restore-files store /d => raftos fs stat /d/b
        raftos backup create store --plaintext
        backup prune store --keep 1 => test $(raftos backup ls store -o jsonl | wc -l) = 1
        snapshot save state --plaintext => raftos snapshot inspect state
        head -c -100 state > cut
        snapshot inspect cut => FAILS
        backup restore store --nodes 1 --context b --detach --plaintext => raftos --context b fs cat /d/b
        snapshot restore state --nodes 1 --context s --detach => raftos --context s fs stat /d/b
    """,
    "chat and ledger": """
        chat create room => raftos chat show room
        chat send room first => has first chat history room
        seq 3000 > lines
        chat send room - --lines < lines => has '"text":"3000"' chat history room --last 1
        chat edit room 1 changed => has changed chat history room --limit 1
        chat redact room 1 => lacks changed chat history room --limit 1
        chat read room --as ann => has '"ann"' chat readers room
        chat set room --keep-messages 7777 => has 7777 chat show room
        chat archive room => has '"archived":true' chat show room
        chat reopen room => lacks '"archived":true' chat show room
        chat rm room --yes => ! raftos chat show room
        ledger account create mint --floor -1000 => raftos ledger balance mint
        raftos ledger account create shop; raftos user put ann --role user <<< long-password
        ledger transfer mint shop 5 => has '"balance":5,' ledger balance shop
        ledger hold mint shop 7 --id a => has '"held":7' ledger balance mint
        ledger settle mint a => has '"balance":12,' ledger balance shop
        raftos ledger hold mint shop 7 --id b
        ledger release mint b => has '"held":0' ledger balance mint
        ledger contract deploy bill $EXAMPLES/shared_bill.star --arg total=90 --arg payee=shop \
            => raftos ledger contract show bill
        ledger contract call bill contribute --pay mint 30 => has '"balance":30,' ledger balance bill
        ledger account chown shop ann => has user:ann ledger balance shop
        ledger wallet create key.pem => raftos ledger wallet show key.pem
        raftos ledger export blocks; sed -i 's/"amount":5/"amount":6/' blocks
        ledger verify blocks => FAILS
        raftos budget prices --account mint --cpu 1
        budget set ann shop => raftos budget show ann
        budget rm ann => ! raftos budget show ann
    """,
    "tasks": """
        echo 'echo a; sleep 1; echo b; exit 3' > fails.sh
        task submit --wait -- sh $PWD/fails.sh => FAILS
        run fails.sh => FAILS
        exec n1 --no-stdin -- sh $PWD/fails.sh => FAILS
        echo 'echo a; sleep 1; echo b; echo c > $RAFTOS_OUTPUT/c' > works.sh
        run works.sh --output-dir out => test -f out/c
        task submit --name one -- sleep 999 => raftos task show one
        raftos task submit --name two -- sleep 999
        task cancel one two => raftos task show two | grep -E 'stopping|cancelled'
        task wait one two => FAILS
        raftos task wait two || true
        task retry two => lacks '"state":"cancelled"' task show two
        raftos task cancel two
        printf '[steps.a]\\ncommand = ["sleep", "999"]\\n' > long.toml
        printf '[steps.a]\\nscript = "fails.sh"\\n' > fails.toml
        flow run fails.toml => FAILS
        flow retry $(field id flow ls) => FAILS
        flow resume $(field id flow ls) => FAILS
        raftos flow run long.toml --detach; flow=$(field id flow ls)
        flow cancel $flow => raftos flow show $flow | grep -E 'stopping|cancelled'
        trigger add daily --cron @yearly -- true => raftos trigger show daily
        trigger fire daily => has '"daily"' task ls --kind trigger
        trigger pause daily => has '"state":"paused"' trigger show daily
        trigger resume daily => lacks '"state":"paused"' trigger show daily
        raftos user put ann --role user <<< long-password
        trigger chown daily ann => has '"principal":"user:ann"' trigger show daily
        trigger rm daily => ! raftos trigger show daily
        printf '[trigger.%s]\\ncron = "@yearly"\\ncommand = ["true"]\\n' a b c > all.toml
        apply -f all.toml => raftos trigger show c
        bench tasks --tasks 10 --nodes 1 --dry => PRINTS
    """,
    "services": """
        quickly='--drain 0 --min-healthy 1s --cpu 0.1'
        service run web --wait $quickly --volume data -- sleep 991 \
            => has '"state":"healthy"' service show web
        service update web --wait -- sleep 992 => has '"992"' service show web
        service restart web --wait => has '"version":3' service show web
        service rollback web --to 1 --wait => raftos service export web | grep 991
        service call web/ => FAILS
        volume export data /data.tar --stop => raftos fs stat /data.tar
        service stop web --wait => lacks '"state":"healthy"' service show web
        service rm web --wait => ! raftos service show web
        volume import copy /data.tar --node n1 => has '"state":"ready"' volume show copy
        volume move copy n2 --wait => has '"node":"n2"' volume show copy
        raftos user put ann --role operator <<< long-password
        volume chown copy ann => has user:ann volume ls
        volume rm data --yes => lacks '"state":"ready"' volume show data
        raftos service run many --wait $quickly -- sleep 999
        service scale many 2 --wait => has '"replicas":2' service show many
        service chown many ann => has ann service show many
        service register db 127.0.0.1:$PORT --check none => has $PORT service show db
        service deregister db 127.0.0.1:$PORT => lacks $PORT service show db
    """,
    "access": """
        user put ann --role user <<< long-password => raftos user show ann
        user disable ann => has '"is_disabled":true' user show ann
        user enable ann => lacks '"is_disabled":true' user show ann
        policy set team --write kv:a/ => raftos policy show team
        policy update team --write kv:b/ => has kv:b/ policy show team
        policy attach team user:ann => has user:ann policy show team
        policy check user:ann write kv:c/d => FAILS
        policy detach team user:ann => lacks user:ann policy show team
        policy rm team => ! raftos policy show team
        team create lab => raftos team show lab
        team add lab ann => has ann team show lab
        team remove lab ann => lacks ann team show lab
        team rm lab => ! raftos team show lab
        token create --role user --policy unrestricted --name shop => has shop token ls
        raftos token create --role user --policy unrestricted --name own > token; id=$(field id token ls)
        context add own --endpoint $ENDPOINT --token-file token => raftos context show own
        context use own => has '"own"' context show
        raftos context use test
        context rm own => ! raftos context show own
        token rotate $id --overlap 1s => PRINTS
        token revoke $id => lacks $id token ls
        login $ENDPOINT --user ann --as ann --yes <<< long-password => raftos context show ann
        user passwd <<< $'long-password\\nother-password' \
            => raftos login $ENDPOINT --user ann --as ann --yes <<< other-password
        logout => ! raftos --context ann whoami
        raftos context use test
        user rm ann --yes => ! raftos user show ann
        quota set tasks.kept 7777 => has 7777 quota show tasks.kept
        level enable => PRINTS
        doctor => PRINTS
        alarm test => FAILS
        init --prepare --advertise 127.0.0.1 --port $PORT --data-dir new => test -f new/member.json
    """,
    "members": """
        raftos dev start --detach
        node drain n2 --wait --reason repair => has repair node show n2
        node undrain n2 => lacks repair node show n2
        node compact => PRINTS
        other=$(raftos leader show | tr 123 231)
        leader transfer $other => test $(raftos leader show) = $other
        dev pause 3 => has paused dev status
        dev resume 3 => lacks paused dev status
        dev kill 3 => test $(raftos dev status | grep -c running) = 2
        dev restart 3 => test $(raftos dev status | grep -c running) = 3
        dev crash 3 => test $(raftos dev status | grep -c running) = 2
        old=$(field id node show n3)
        dev rejoin 3 --yes => lacks $old node show n3
        dev add --learner => raftos node show n4
        node promote n4 => lacks learner node show n4
        node remove n4 --yes => lacks '"n4"' status
        dev remove 3 --yes --force => lacks '"n3"' status
        raftos dev kill 2
        dev recover 1 --yes dev => raftos kv put a 1 --timeout 3s
        dev stop => ! raftos kv ls
        dev start --detach => raftos kv ls
    """,
}

NOT_RUN = {
    "chat tui": "needs a terminal",
    "dashboard": "serves until it is stopped",
    "dev chaos": "takes a minute",
    "dev heal": "needs root",
    "dev partition": "needs root",
    "encryption enable": "needs a file system with encryption",
    "encryption rotate": "needs a file system with encryption",
    "flow drive": "its stdout is a task's output",
    "flow run-scheduled": "its stdout is a task's output",
    "fs mount": "serves until it is stopped",
    "gateway run": "serves until it is stopped",
    "join": "serves until it is stopped",
    "leave": "needs a host's member",
    "recover": "needs a host's member",
    "secret unlock": "needs the data of another cluster",
    **{
        f"session {verb}": "needs root, for an isolated agent"
        for verb in ("attach", "close", "cp", "exec", "extend", "forward", "open", "ssh")
    },
    "start": "serves until it is stopped",
}
"""The other commands that do not merely print, each with the reason why no story has it."""


def steps_of(story):
    """Yield each line's command and check; the check is empty for a line that only prepares."""
    for line in story.strip().splitlines():
        command, _, check = line.partition(" => ")
        yield command.strip(), check.strip()
