"""The bundled jobs: PEP 723 scripts that `raftos run NAME` uploads. raftos imports only `catalog`."""
