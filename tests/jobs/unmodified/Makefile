BUILD := $(RAFTOS_CHECKPOINT)/build

$(RAFTOS_OUTPUT)/squares: $(addprefix $(BUILD)/,0 1 2 3 4 5 6 7 8 9 10 11)
	cat $^ > $@

$(BUILD)/%: work.sh Makefile | $(BUILD)
	sh work.sh $* > $@.tmp
	mv $@.tmp $@

$(BUILD):
	mkdir $@
